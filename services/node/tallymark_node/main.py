"""The `tallymark` command: one entry for the server's roles, the demo, and a client for people and scripts.

Puts the command tree together and nothing else; each family of commands is a module of `tallymark_node.cli`.
"""

from __future__ import annotations

import sys

try:
    import click
except ModuleNotFoundError:  # the SDK brings the command's name along, and not what it needs
    sys.exit(
        "error: the SDK is installed without the server, which the tallymark command belongs to: "
        "run pip install '.[server]' in Tallymark's repository"
    )

from tallymark_node.cli.accounts import accounts
from tallymark_node.cli.alerts import alerts
from tallymark_node.cli.backup import backup, restore
from tallymark_node.cli.bills import bill, bills
from tallymark_node.cli.cluster import cluster
from tallymark_node.cli.common import DEFAULT_TIMEOUT, Options, global_options
from tallymark_node.cli.compare import compare
from tallymark_node.cli.corrections import corrections, explain, voided
from tallymark_node.cli.events import events
from tallymark_node.cli.export import export
from tallymark_node.cli.features import entitlement, features, grant
from tallymark_node.cli.ingest import ingest
from tallymark_node.cli.keys import keys
from tallymark_node.cli.levels import level
from tallymark_node.cli.loads import loads
from tallymark_node.cli.metrics import metrics
from tallymark_node.cli.move import move
from tallymark_node.cli.operations import operations
from tallymark_node.cli.recount import recount
from tallymark_node.cli.senders import senders
from tallymark_node.cli.serve import bench, demo, dev, run
from tallymark_node.cli.statements import statement
from tallymark_node.cli.tls import tls
from tallymark_node.cli.usage import top, usage
from tallymark_node.cli.verify import verify
from tallymark_node.cli.voiding import amend, void
from tallymark_node.cli.webhooks import webhooks


@click.group(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@global_options(at_group=True)
@click.version_option(package_name="tallymark", prog_name="tallymark")
@click.pass_context
def cli(context: click.Context, server: str, as_json: bool, timeout: float | None) -> None:
    """Tallymark counts what customers use, exactly, and says so fast.

    Start a server with `tallymark dev`, or see an example with `tallymark demo`. --server, --json and --timeout may
    stand before or after a command's name.

    Exit status: 0 done; 1 done in part, or refused by the server; 2 wrong command line; 3 no server answers.
    """
    context.obj = Options(
        server=server, as_json=as_json, timeout=DEFAULT_TIMEOUT if timeout is None else timeout
    )


for command in (
    dev,
    run,
    demo,
    bench,
    metrics,
    ingest,
    loads,
    explain,
    level,
    void,
    voided,
    amend,
    corrections,
    operations,
    bill,
    bills,
    statement,
    export,
    compare,
    usage,
    top,
    events,
    accounts,
    features,
    grant,
    entitlement,
    alerts,
    webhooks,
    senders,
    keys,
    tls,
    cluster,
    verify,
    recount,
    backup,
    restore,
    move,
):
    cli.add_command(command)


def main() -> None:
    """Run the command line and exit with its status."""
    # A name or a property of any script must not fail on a terminal of a poorer encoding.
    for stream in (sys.stdout, sys.stderr):
        reconfigure = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="backslashreplace")
    cli.main(prog_name="tallymark")


if __name__ == "__main__":
    main()
