"""The entry point of the `tallymark` command, which runs the server's roles and the demo, and is the client.

`tallymark_node.cli.tree` lists the commands, which are defined in the subpackages of `tallymark_node.cli`.
"""

from __future__ import annotations

import sys

from tallymark_node.early_stop import SERVER_COMMANDS, exit_on_signals
from tallymark_node.locale_encoding import use_utf8
from tallymark_protocol.release import VERSION


def _without_server(error: ModuleNotFoundError) -> str:
    """Return the error for an installation of the SDK alone, which has the command and lacks its packages."""
    return (
        f"error: the tallymark command needs the server package, but the module {error.name} is missing: run "
        "pip "
        "install '.[server]' in Tallymark's repository"
    )


_IS_SERVER = bool(SERVER_COMMANDS.intersection(sys.argv[1:2]))
if _IS_SERVER:
    exit_on_signals()  # before the imports, which take seconds on a small machine

try:
    import click

    from tallymark_node.cli.common import DEFAULT_TIMEOUT, Options, global_options
    from tallymark_node.cli.tree import RootCommand, assemble
except ModuleNotFoundError as missing:
    sys.exit(_without_server(missing))


_EPILOG = """\b
Example:
  tallymark dev
  tallymark metrics create api_calls --period calendar
  tallymark send acme api_calls
  tallymark usage acme api_calls

Exit status: 0 success; 1 partial success, or refused by the server; 2 invalid command line; 3 no server
responds.
"""


def _print_completion(context: click.Context, _: click.Parameter, shell: str | None) -> None:
    if shell is None or context.resilient_parsing:
        return
    from click.shell_completion import shell_complete

    context.exit(shell_complete(context.command, {}, "tallymark", "_TALLYMARK_COMPLETE", f"{shell}_source"))


@click.group(
    cls=RootCommand,
    epilog=_EPILOG,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@global_options(at_group=True)
@click.option(
    "--completion",
    type=click.Choice(("bash", "zsh", "fish")),
    callback=_print_completion,
    expose_value=False,
    is_eager=True,
    help='Print the tab completion script. To enable it: eval "$(tallymark --completion bash)".',
)
@click.version_option(VERSION, prog_name="tallymark")
@click.pass_context
def cli(context: click.Context, server: str, as_json: bool, timeout: float | None) -> None:
    """Tallymark counts what your customers use, exactly.

    You can put --server, --json and --timeout before or after a command's name.
    """
    context.obj = Options(
        server=server, as_json=as_json, timeout=DEFAULT_TIMEOUT if timeout is None else timeout
    )


assemble(cli)


def main() -> None:
    """Run the command line and exit with its status."""
    use_utf8()
    try:
        if _IS_SERVER:
            from tallymark_node.object_allocator import choose_allocator

            choose_allocator()
        cli.main(prog_name="tallymark")
    except ModuleNotFoundError as missing:  # commands import their packages late
        sys.exit(_without_server(missing))


if __name__ == "__main__":
    main()
