"""`tallymark tls`: certificates for a first cluster."""

from __future__ import annotations

from pathlib import Path

import click

from tallymark_node.cli.common import STATUS_REFUSED, Failure, failure


@click.group()
def tls() -> None:
    """Make certificates for a cluster."""


@tls.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), metavar="DIR")
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="NAME[=HOST,HOST]",
    help="A node, with the names and addresses by which it is reached; repeatable. [default: localhost=127.0.0.1,::1]",
)
def init(folder: Path, nodes: tuple[str, ...]) -> None:
    """Make a private authority in DIR, and a certificate for each node.

    A second call adds certificates of the same authority. Whoever has `ca-key.pem` can join the cluster: keep it off the
    nodes.
    """
    from tallymark_node import output
    from tallymark_node.certificates import make
    from tallymark_protocol.errors import TallymarkError
    from tallymark_protocol.periods.boundaries import from_ns
    from tallymark_runtime.system.clock import RealClock

    try:
        written = make(folder, nodes or ("localhost=127.0.0.1,::1",), from_ns(RealClock().now_ns()))
    except TallymarkError as error:
        raise failure(error) from error
    except OSError as error:
        raise Failure(f"{error.filename}: {error.strerror}", STATUS_REFUSED) from error
    for path in written:
        output.line(output.printable(str(path)))
