"""`tallymark level`: set the amount of a metric over time."""

from __future__ import annotations

import click

from tallymark_node.cli.common import ACCOUNT, INSTANT, Options, client_command, connected, metric


@click.command(short_help="Set the amount that ACCOUNT has of METRIC.")
@click.argument("account", type=ACCOUNT)
@click.argument("code", metavar="METRIC")
@click.argument("value")
@click.option("--time", "time_ns", type=INSTANT, metavar="WHEN", help="From when on. [default: now]")
@click.option(
    "--property",
    "-p",
    "pairs",
    multiple=True,
    metavar="KEY=VALUE",
    help="Each combination of dimension values has its own level; repeatable.",
)
@client_command
async def level(
    options: Options, account: int | str, code: str, value: str, time_ns: int | None, pairs: tuple[str, ...]
) -> None:
    """Set the amount that ACCOUNT has of METRIC, a time_sum or time_average. VALUE holds until the next level."""
    from tallymark_node import output
    from tallymark_protocol.scale import scale

    if any("=" not in pair for pair in pairs):
        raise click.BadParameter("write KEY=VALUE", param_hint="--property")
    async with connected(options) as client:
        decimals = (await metric(client, code)).places or 0
        properties = dict(pair.partition("=")[::2] for pair in pairs)
        wanted = scale(value, decimals)
        change = await client.set_level(account, code, wanted, timestamp=time_ns, properties=properties)
    if options.as_json:
        output.document(
            {"account": str(account), "metric": code, **output.exact(change=output.plain(change, decimals))}
        )
    else:
        output.line(
            f"the level is {output.number(wanted, decimals)}: a change of {output.number(change, decimals)}"
        )
