"""Finds the access keys of a client that was given none."""

from __future__ import annotations

import os

from ray_sched.blobs.shared_memory import keys_folder_at
from ray_sched.client.transport.addresses import GroupAddress
from ray_sched.errors import ConfigError
from ray_sched.runtime import nesting
from ray_sched.wire import ports
from ray_sched.wire.curve import KEYS_VARIABLE, Keys


def default_keys(address: str) -> Keys | None:
    """Return the keys for the group at `IP` or `IP:PORT`. Raises ConfigError. The first rule that fits wins:

    1. A function has its executor's keys for its own group.
    2. This user's own group on this machine needs no keys if it has none, whatever the variable says.
    3. The variable names a client's folder.
    4. The owner of a group on this machine has the group's keys.
    """
    home = nesting.home
    if home is not None and home.host.partition(":")[0] == address.partition(":")[0]:
        return home.keys
    own_folder = _folder_of_own_group(address)
    if own_folder != "" and (folder := os.environ.get(KEYS_VARIABLE)):
        try:
            return Keys.of_client(os.path.expanduser(folder))
        except ConfigError as error:
            raise ConfigError(f"{KEYS_VARIABLE}: {error}") from None
    return Keys.of_group(own_folder or "")


def _folder_of_own_group(address: str) -> str | None:
    """Return `security.curve` of the group at an address; None unless this user runs it on this machine."""
    group_address = GroupAddress.parse(address)
    if group_address.relay_port:
        return keys_folder_at(ports.tcp(*group_address))
    hosts = [address] if ":" in address else [layout.address(address) for layout in ports.LAYOUTS.values()]
    folders = (
        keys_folder_at(ports.tcp(host, port)) for host in hosts for port in (ports.FUNCTION_CALL, ports.RELAY)
    )
    return next((folder for folder in folders if folder is not None), None)
