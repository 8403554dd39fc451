"""Balances load with the fewest changes.

Each **choice** selects some of its candidates (**takers**), and no taker is overloaded.

This module owns the arithmetic of placement, and knows nothing about partitions, nodes or the coordinator. It
solves a min-cost flow problem: flow runs from each choice through its groups to the takers, with at most one
unit from a choice to a taker, and within each group's limits. The cost of a taker's load is convex, so the
cheapest flow is the most even. A taker that the choice doesn't prefer costs slightly more, so among the most
even flows the search finds one with the fewest changes. The search starts from the preferred takers and
cancels negative-cost cycles until none remain, which yields a minimum-cost flow. Ties are broken by order, so
the same input gives the same result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

_SINK: Final = 0  # the vertex through which load moves from one taker to another


class Choice(msgspec.Struct, frozen=True):
    """A choice of `count` candidates, from each group within bounds."""

    count: int
    candidates: tuple[str, ...]
    group_of: dict[str, str]  # of every candidate
    # Of every group: the fewest and the most candidates to take, both inclusive.
    bounds: dict[str, tuple[int, int]]
    preferred: frozenset[str] = frozenset()  # candidates that are no change


class _Flow:
    """A flow that is being improved.

    Vertices are numbers: the sink, the takers, the choices, and their groups.
    """

    def __init__(self, choices: Sequence[Choice], loads: dict[str, int]) -> None:
        self.choices = choices
        self.takers = sorted(loads)
        self.number = {name: 1 + i for i, name in enumerate(self.takers)}
        self.base = loads
        self.loads = dict(loads)
        self.taken: list[set[str]] = []
        self.counts: list[dict[str, int]] = []  # by choice: taken candidates of each group
        self.groups: list[list[str]] = [sorted(choice.bounds) for choice in choices]
        # One unit of load costs more than all possible changes together.
        self.weight = 1 + sum(choice.count for choice in choices)
        self.first_choice = 1 + len(self.takers)
        self.vertices = self.first_choice + sum(1 + len(groups) for groups in self.groups)

    def begin(self) -> None:
        """Make a first flow that keeps the bounds and takes preferred candidates where it can."""
        for i, choice in enumerate(self.choices):
            self.taken.append(set())
            self.counts.append(dict.fromkeys(self.groups[i], 0))
            counts = self.counts[i]
            for group in self.groups[i]:
                while counts[group] < choice.bounds[group][0]:
                    self._take(i, {group})
            while len(self.taken[i]) < choice.count:
                self._take(i, {group for group in counts if counts[group] < choice.bounds[group][1]})

    def _take(self, i: int, groups: set[str]) -> None:
        """Take a preferred candidate of some groups, or else the least loaded one."""
        choice, taken = self.choices[i], self.taken[i]
        fitting = [n for n in choice.candidates if choice.group_of[n] in groups and n not in taken]
        best = min(fitting, key=lambda n: (n not in choice.preferred, self.loads[n], n))
        taken.add(best)
        self.loads[best] += 1
        self.counts[i][choice.group_of[best]] += 1

    def arcs(self) -> list[tuple[int, int, int, int, str]]:
        """Return the arcs with capacity left: (from, to, cost, choice or -1, taker or group or "")."""
        arcs: list[tuple[int, int, int, int, str]] = []
        for name in self.takers:
            vertex, load = self.number[name], self.loads[name]
            arcs.append((vertex, _SINK, load * self.weight, -1, name))
            if load > self.base[name]:
                arcs.append((_SINK, vertex, (1 - load) * self.weight, -1, name))
        vertex = self.first_choice
        for i, choice in enumerate(self.choices):
            own = vertex
            vertices = {}
            for group in self.groups[i]:
                vertex += 1
                vertices[group] = vertex
                least, most = choice.bounds[group]
                if self.counts[i][group] < most:
                    arcs.append((own, vertex, 0, i, group))
                if self.counts[i][group] > least:
                    arcs.append((vertex, own, 0, i, group))
            vertex += 1
            taken = self.taken[i]
            for name in choice.candidates:
                cost = 0 if name in choice.preferred else 1
                group_vertex = vertices[choice.group_of[name]]
                if name in taken:
                    arcs.append((self.number[name], group_vertex, -cost, i, name))
                else:
                    arcs.append((group_vertex, self.number[name], cost, i, name))
        return arcs

    def cancel(self) -> bool:
        """Cancel one cycle of negative cost; return False if there is none.

        By Bellman and Ford, from all vertices.
        """
        arcs = self.arcs()
        distance = [0] * self.vertices
        parent: list[tuple[int, int, int, int, str] | None] = [None] * self.vertices
        changed = True
        while changed:
            changed = False
            for arc in arcs:
                reached = distance[arc[0]] + arc[2]
                if reached < distance[arc[1]]:
                    distance[arc[1]] = reached
                    parent[arc[1]] = arc
                    changed = True
            if changed and (start := _vertex_on_cycle(parent)) >= 0:
                self._apply(start, parent)
                return True
        return False

    def _apply(self, start: int, parent: list[tuple[int, int, int, int, str] | None]) -> None:
        vertex = start
        while True:
            arc = parent[vertex]
            assert arc is not None, "every vertex of a cycle was reached from another"
            begin, end, _, choice, name = arc
            if choice < 0:
                self.loads[name] += 1 if end == _SINK else -1
            elif begin < self.first_choice:  # the choice gives a taker up
                self.taken[choice].remove(name)
                self.counts[choice][self.choices[choice].group_of[name]] -= 1
            elif end < self.first_choice:
                self.taken[choice].add(name)
                self.counts[choice][self.choices[choice].group_of[name]] += 1
            vertex = begin
            if vertex == start:
                return


def _vertex_on_cycle(parent: Sequence[tuple[int, int, int, int, str] | None]) -> int:
    """Return a vertex of the first cycle among the parents; -1 if there is none."""
    seen = [0] * len(parent)  # the walk that reached each vertex, from 1; 0: none
    for first in range(len(parent)):
        vertex = first
        while not seen[vertex]:
            seen[vertex] = first + 1
            arc = parent[vertex]
            if arc is None:
                break
            vertex = arc[0]
        else:
            if seen[vertex] == first + 1:
                return vertex
    return -1


def spread(choices: Sequence[Choice], loads: dict[str, int]) -> list[frozenset[str]]:
    """Make all choices so that the takers are as evenly loaded as possible, with as few changes as possible.

    Args:
        choices: the choices; each can be satisfied within its bounds.
        loads: of every taker, its load without these choices.
    """
    flow = _Flow(choices, loads)
    flow.begin()
    while flow.cancel():
        pass
    return [frozenset(taken) for taken in flow.taken]
