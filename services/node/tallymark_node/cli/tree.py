"""The command tree: which group each command belongs to, and the sections of `tallymark --help`.

Some commands also have an alias: a short spelling at the top level, or a hidden spelling that scripts written
for earlier releases use.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from typing import Any, Final

import click

from tallymark_node.cli.billing import balances, roll_forward
from tallymark_node.cli.billing.bills import bill, bills
from tallymark_node.cli.billing.export import export
from tallymark_node.cli.billing.revenue import check_revenue
from tallymark_node.cli.billing.senders import senders
from tallymark_node.cli.billing.statements import statement
from tallymark_node.cli.billing.stripe import check_stripe, resume_stripe, stripe_stand_in
from tallymark_node.cli.catalog.features import features
from tallymark_node.cli.catalog.metrics import metrics
from tallymark_node.cli.catalog.plans import plans
from tallymark_node.cli.checking.compare import compare
from tallymark_node.cli.checking.recount import recount
from tallymark_node.cli.checking.verify import verify
from tallymark_node.cli.common import failure
from tallymark_node.cli.correcting.corrections import corrections, explain, voided
from tallymark_node.cli.correcting.loads import loads
from tallymark_node.cli.correcting.voids import amend, void
from tallymark_node.cli.customers import grants
from tallymark_node.cli.customers.accounts import accounts
from tallymark_node.cli.customers.caps import caps
from tallymark_node.cli.customers.entitlements import entitlement
from tallymark_node.cli.customers.recharges import recharges
from tallymark_node.cli.customers.subscriptions import subscribe, subscriptions
from tallymark_node.cli.definitions.commands import apply, definitions, init, pull, rates
from tallymark_node.cli.examples import EXAMPLES
from tallymark_node.cli.operating.backup import backup
from tallymark_node.cli.operating.cluster import cluster
from tallymark_node.cli.operating.keys import keys
from tallymark_node.cli.operating.move import move
from tallymark_node.cli.operating.operations import operations
from tallymark_node.cli.operating.recover import recover
from tallymark_node.cli.operating.restore import restore
from tallymark_node.cli.operating.status import status
from tallymark_node.cli.operating.tls import tls
from tallymark_node.cli.operating.webhooks import webhooks
from tallymark_node.cli.querying.alerts import alerts
from tallymark_node.cli.querying.events import events
from tallymark_node.cli.querying.usage import top, usage
from tallymark_node.cli.recording.ingest import ingest
from tallymark_node.cli.recording.outbox import outbox
from tallymark_node.cli.recording.send import level, send
from tallymark_node.cli.serve import bench, demo, dev, run, serve
from tallymark_node.cli.servers_for_tests import servers_for_tests
from tallymark_protocol.errors import TallymarkError

_GRANTS: Final = click.Group("grants", help="Grant accounts allowances and credits.")
_CHECK: Final = click.Group("check", help="Verify stored data, totals, statements and revenue.")

SECTIONS: Final[dict[str, list[click.Command]]] = {
    "Run": [dev, serve, demo, stripe_stand_in],
    "Define": [definitions, metrics, features, plans],
    "Customers": [subscriptions, _GRANTS, accounts],
    "Record": [send, ingest, outbox],
    "Query": [usage, events, entitlement, alerts],
    "Bill": [bills, senders],
    "Correct": [corrections],
    "Operate": [status, cluster, _CHECK, keys, webhooks],
}

# Commands that are defined apart from their group: by group, each with its name there.
_SUBCOMMANDS: Final[dict[click.Group, dict[str, click.Command]]] = {
    metrics: {"top": top},
    features: {"caps": caps},
    _GRANTS: {
        "create": grants.grant,
        "list": grants.list_grants,
        "change": grants.change,
        "end": grants.end,
        "history": balances.history,
        "export": balances.export,
        "outstanding": balances.outstanding,
        "roll-forward": roll_forward.roll_forward,
        "recharges": recharges,
    },
    bills: {
        "show": bill,
        "export": export,
        "explain": explain,
        "adjustments": statement.commands["difference"],
        "settle": statement.commands["settle"],
        "reopen": statement.commands["reopen"],
        "statement": statement.commands["create"],
    },
    corrections: {"void": void, "amend": amend, "voided": voided, "loads": loads},
    _CHECK: {
        "data": verify,
        "total": recount,
        "file": compare,
        "statement": statement.commands["verify"],
        "stripe": check_stripe,
        "revenue": check_revenue,
    },
    cluster: {
        "run": run,
        "operations": operations,
        "backup": backup,
        "restore": restore,
        "resume-stripe": resume_stripe,
        "recover": recover,
        "move": move,
        "certificates": tls.commands["init"],
    },
}

# Aliases at the top level that `tallymark --help` names, each with the command that it stands for.
SHORT: Final[dict[click.Command, str]] = {
    init: "definitions init",
    apply: "definitions apply",
    pull: "definitions pull",
    rates: "definitions rates",
    caps: "features caps",
    recharges: "grants recharges",
    subscribe: "subscriptions create",
    loads: "corrections loads",
    operations: "cluster operations",
    run: "cluster run",
}

# Aliases that no help lists, by their group. None is the top level.
_HIDDEN: Final[dict[click.Group | None, tuple[click.Command, ...]]] = {
    None: (
        *(amend, backup, bench, bill, compare, explain, export, grants.grant, level, move, recount, restore),
        *(statement, tls, top, verify, void, voided),
    ),
    corrections: (outbox,),
    subscriptions: (stripe_stand_in,),
}


class RootCommand(click.Group):
    """The `tallymark` command, whose help lists commands by section."""

    def invoke(self, ctx: click.Context) -> Any:
        """Run a command, and report an error of the project's tree as one line."""
        try:
            return super().invoke(ctx)
        except TallymarkError as error:
            raise failure(error) from error

    def format_commands(self, _: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the sections."""
        width = max(len(command.name or "") for section in SECTIONS.values() for command in section)
        for title, section in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl([(f"{one.name:{width}}", one.get_short_help_str(100)) for one in section])
        with formatter.section("Short spellings"):
            formatter.write_dl([(f"{one.name:{width}}", f"= {path}") for one, path in SHORT.items()])


def assemble(root: click.Group) -> None:
    """Add all commands to the root, each with its example."""
    for group, subcommands in _SUBCOMMANDS.items():
        for name, command in subcommands.items():
            group.add_command(command, name)
    for section in SECTIONS.values():
        for command in section:
            root.add_command(command)
    for path, command in visible_commands(root):
        if command is not root:
            command.epilog = "\b\nExample:\n" + "\n".join(f"  {line}" for line in examples_of(path, command))
    for command in (*SHORT, servers_for_tests):
        root.add_command(command)
    for parent, commands in _HIDDEN.items():
        for command in commands:
            alias = copy.copy(command)
            alias.hidden = True
            (parent or root).add_command(alias)


def visible_commands(command: click.Command, path: str = "tallymark") -> Iterator[tuple[str, click.Command]]:
    """Yield a command and all commands below it that help lists, each with its long spelling."""
    yield path, command
    for name, below in getattr(command, "commands", {}).items():
        if not below.hidden and not (path == "tallymark" and below in SHORT):
            yield from visible_commands(below, f"{path} {name}")


def examples_of(path: str, command: click.Command) -> list[str]:
    """Return the example lines of a command; for a group, those of its first command."""
    name = path.removeprefix("tallymark ")
    if isinstance(command, click.Group):
        name = next(below for below in EXAMPLES if below.startswith(f"{name} "))
    return [f"tallymark {name} {arguments}".strip() for arguments in EXAMPLES[name]]
