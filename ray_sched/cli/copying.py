"""`ray-sched copy`: copies functions, DAGs and values from another store into a running group."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import click

from ray_sched.cli.common import connect_to, host_option, keys_option
from ray_sched.errors import RaySchedError


@click.command()
@click.argument("source", metavar="SOURCE")
@click.argument("store_keys", metavar="[KEY]...", nargs=-1)
@host_option
@keys_option
def copy(source: str, store_keys: Sequence[str], host: str | None, keys: Path | None) -> None:
    """Copy functions, DAGs and values from another store into a running group.

    SOURCE is an Anna routing tier, or a group with the embedded store and without access keys. It is not
    modified. Without KEY, the command registers its functions, and creates the DAGs that a group has created
    or taken over there. With KEY, it copies the values, counters, sets and dictionaries of these keys: Anna
    cannot list them. It unpickles the members of sets and the keys of dictionaries.

    A copy replaces what the group has under that name, even if that is newer. The command may be repeated.
    Apps, jobs and schedules are not copied.
    """
    from ray_sched.cli.store_copy import copy_catalog, copy_values
    from ray_sched.client.transport.addresses import local_ip_for
    from ray_sched.kvs.client import KvsClient

    with connect_to(host, keys) as client, KvsClient(source, local_ip_for(source)) as store:
        if store_keys:
            copy_values(store, client.kvs, store_keys)
            click.echo(f"Values copied: {len({*store_keys})}")
            return
        copied = copy_catalog(store, client)
    click.echo(f"Functions copied: {len(copied.functions)}\nDAGs copied: {len(copied.dags)}")
    if copied.left_out:
        raise RaySchedError(
            f"these DAGs were not copied: {', '.join(copied.left_out)}; each has a function that belongs to "
            "an app or is missing in the source, so register them from their programs"
        )
