"""`tallymark cluster certificates`: creates TLS certificates for a cluster.

`tallymark tls init` is its hidden alias.
"""

from __future__ import annotations

from pathlib import Path

import click

from tallymark_node import output
from tallymark_node.cli.common import STATUS_REFUSED, Failure
from tallymark_protocol.periods.boundaries import from_ns


@click.group()
def tls() -> None:
    """Create TLS certificates for a cluster."""


@tls.command()
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), metavar="DIR")
@click.option(
    "--node",
    "nodes",
    multiple=True,
    metavar="NAME[=HOST,HOST]",
    help="Node name, with the host names and addresses at which the node is reached; repeatable. [default: "
    "localhost=127.0.0.1,::1]",
)
def init(folder: Path, nodes: tuple[str, ...]) -> None:
    """Create TLS certificates for a cluster's nodes.

    The command creates a private certificate authority in DIR, and one certificate per node. Running the
    command again adds certificates from the same authority. Anyone who has `ca-key.pem` can join the cluster,
    so keep that file off the nodes.
    """
    from tallymark_node.certificates import make
    from tallymark_runtime.system.clock import RealClock

    try:
        written = make(folder, nodes or ("localhost=127.0.0.1,::1",), from_ns(RealClock().now_ns()))
    except OSError as error:
        raise Failure(f"{error.filename}: {error.strerror}", STATUS_REFUSED) from error
    for path in written:
        output.safe_line(str(path))
