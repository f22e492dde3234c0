"""The commands for call tokens: `token new`, `token list` and `token revoke`."""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

from ray_sched.cli.common import connect_to, host_option, keys_option


@click.group()
def token() -> None:
    """Manage call tokens: HTTP tokens that may call only some functions."""


@token.command("new")
@click.argument("name")
@click.option(
    "--allow",
    "allowed",
    metavar="NAME",
    multiple=True,
    required=True,
    help="A function that the token may call, or an app for all its functions. Can be repeated.",
)
@host_option
@keys_option
def new(name: str, allowed: Sequence[str], host: str | None, keys: Path | None) -> None:
    """Create a token, and print it. It is shown only once.

    The token can call the allowed functions, and read the state of its own calls.
    """
    from ray_sched.web.tokens import new_token

    with connect_to(host, keys) as client:
        known = {*client.list(), *(release.app for release in client.apps())}
        click.echo(new_token(client.kvs, name, allowed))
        if not client.router.primary().peer.is_durable:
            click.echo(
                "Warning: the group's store is temporary, so the token is lost when it stops.", err=True
            )
    for each in sorted({*allowed} - known):
        click.echo(f"Warning: there is no function or app {each!r} yet.", err=True)


@token.command("list")
@host_option
@keys_option
@click.option("--json", "as_json", is_flag=True, help="Print a JSON object for each token.")
def list_tokens(host: str | None, keys: Path | None, as_json: bool) -> None:
    """List the tokens, and what they may call. Times are local."""
    from ray_sched.web.tokens import all_tokens

    with connect_to(host, keys) as client:
        tokens = all_tokens(client.kvs)
    if not tokens and not as_json:
        click.echo("No tokens.")
    width = max((len(each.name) for each in tokens), default=0)
    for each in tokens:
        created = datetime.fromtimestamp(each.created_at, UTC)
        if as_json:
            click.echo(
                json.dumps({"name": each.name, "allowed": each.allowed, "created_at": created.isoformat()})
            )
        else:
            click.echo(
                f"{each.name:{width}}  {created.astimezone():%Y-%m-%d %H:%M:%S %Z}  {', '.join(each.allowed)}"
            )


@token.command("revoke")
@click.argument("name")
@host_option
@keys_option
def revoke(name: str, host: str | None, keys: Path | None) -> None:
    """Revoke a token. Calls and jobs that it has submitted are not affected."""
    from ray_sched.web.tokens import revoke_token

    with connect_to(host, keys) as client:
        revoke_token(client.kvs, name)
    click.echo(f"The token {name} is revoked.")
