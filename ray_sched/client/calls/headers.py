"""The headers of a client's calls. Most calls share theirs with others, so it is serialized only once."""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import Final

from ray_sched.client import mocked_clocks
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.peers.contact import Contact
from ray_sched.client.request_builders import check_consistency
from ray_sched.client.values.argument_files import ArgumentFiles
from ray_sched.runtime import nesting
from ray_sched.wire import calls_pb2 as pb

MAX_CACHED: Final = 1024


class Headers:
    """Builds and caches the headers of calls. Thread-safe. `sender` has the fields that all calls have."""

    def __init__(
        self,
        contact: Contact,
        files: ArgumentFiles,
        sender: pb.CallHeader,
        shows_prints: bool,
    ) -> None:
        self._shows_prints = shows_prints
        self._connection = contact.connection
        self._files = files
        self._sender = sender
        self._check = contact.peer.check_options
        self._cached = lru_cache(maxsize=MAX_CACHED)(self._build)

    def of(self, name: str, is_dag: bool, options: Options, consistency: str, function: bytes) -> bytes:
        """Return a serialized `CallHeader`. Raises BadMessageError."""
        # A note is for one call, and may be large. The meaning of `at` depends on the clock of a test.
        build = self._build if options.note or options.at else self._cached
        return build(
            name,
            is_dag,
            None if options is DEFAULTS else options,  # the hash of options takes time
            consistency,
            function,
            self._connection.reply_to,
            self._files.origin,
            (logging.root.level or 1) if self._shows_prints else 0,
            nesting.outer_call(),
        )

    def _build(
        self, name: str, is_dag: bool, options: Options | None, consistency: str, function: bytes,
        reply_to: str, origin: str, prints: int, outer: nesting.OuterCall | None,
    ) -> bytes:  # fmt: skip
        options = options or DEFAULTS
        self._check(name, options)
        header = pb.CallHeader(
            is_dag=is_dag,
            note=options.note,
            queue=options.queue,
            database=options.database,
            function=function,
            consistency=check_consistency(consistency),
            reply_to=reply_to,
            origin=origin,
            prints=prints,
        )
        if outer is not None:
            header.depth = outer.depth + 1
            if not options.detached:
                header.outer.MergeFrom(pb.OuterCall(ip=outer.ip, tid=outer.tid, priority=outer.priority))
                header.outer.releases.extend(outer.releases)
        header.MergeFrom(options.header(name))
        header.MergeFrom(self._sender)
        if options.at:
            mocked_clocks.adjust_start(header.options, self._connection.host)
        return header.SerializeToString()
