"""Both ends of Anna's protocol: a client, and a node that is routing tier and storage server."""

from __future__ import annotations

import itertools

from ray_sched.wire import ports
from tests.waiting import eventually

from . import messages as m
from .sockets import Mailbox, Pusher


class AnnaClient:
    """Reads and writes keys. It binds 6460 and 6760 of its own IP address."""

    def __init__(self, routing_ip: str, ip: str, pusher: Pusher) -> None:
        self._routing = ports.tcp(routing_ip, ports.KVS_ROUTING)
        self._pusher = pusher
        self._ids = (f"{ip}:{number}" for number in itertools.count())
        self._mailbox = Mailbox(
            {
                "response": ports.tcp(ip, ports.KVS_CLIENT_RESPONSE),
                "address": ports.tcp(ip, ports.KVS_CLIENT_ADDRESS),
            },
            parsers={"response": m.KeyResponse.FromString, "address": m.KeyAddressResponse.FromString},
        )

    def locate(self, *keys: str) -> m.KeyAddressResponse:
        """Ask the routing tier for the storage servers of keys."""
        request = m.KeyAddressRequest(keys=keys, response_address=self._mailbox.address["address"])
        return self._answer(self._routing, request, "address")

    def request(self, kind: int, *tuples: m.KeyTuple) -> m.KeyResponse:
        """Send a request to the storage server of the first key."""
        server = self.locate(tuples[0].key).addresses[0].ips[0]
        request = m.KeyRequest(type=kind, tuples=tuples, response_address=self._mailbox.address["response"])
        return self._answer(server, request, "response")

    def _answer(self, address: str, request: m.Message, kind: str) -> m.Message:
        request.request_id = next(self._ids)
        self._pusher.push(address, request.SerializeToString())
        return self._mailbox.wait_for(kind, where=lambda answer: answer.response_id == request.request_id)[0]

    def get(self, key: str) -> m.KeyTuple:
        return self.request(m.GET, m.KeyTuple(key=key)).tuples[0]

    def put(self, key: str, lattice_type: int, payload: m.Message) -> None:
        pair = m.KeyTuple(key=key, lattice_type=lattice_type, payload=payload.SerializeToString())
        assert self.request(m.PUT, pair).tuples[0].error == m.NO_ERROR

    def wait_for_lww(self, key: str) -> bytes:
        """Return the value of a last-writer-wins key once the key exists."""
        eventually(lambda: self.get(key).error == m.NO_ERROR, f"the key {key} exists")
        found = self.get(key)
        assert found.lattice_type == m.LWW, found
        return m.LWWValue.FromString(found.payload).value

    def close(self) -> None:
        self._mailbox.close()


class FakeAnna:
    """A node of Anna: four routing threads from port 6450 on, and a storage server on port 6200.

    It keeps what was written last, except that it merges sets and causal values. As the original, it refuses
    a value of another type with an answer without a type, and answers `KEY_DNE` beside an empty value. Tests
    may read and change the attributes:

    Attributes:
        stored: Lattice type and payload by key.
        silent: It answers nothing.
        failing: The error for a PUT of a key.
    """

    def __init__(self, ip: str, pusher: Pusher) -> None:
        self.stored: dict[str, tuple[int, bytes]] = {}
        self.silent = False
        self.failing: dict[str, int] = {}
        self._server = ports.tcp(ip, ports.KVS_STORAGE)
        self._pusher = pusher
        routing = {
            f"routing {thread}": ports.tcp(ip, ports.KVS_ROUTING + thread)
            for thread in range(ports.KVS_ROUTING_THREADS)
        }
        self.mailbox = Mailbox(
            {**routing, "storage": self._server},
            self._answer,
            parsers={
                "storage": m.KeyRequest.FromString,
                **dict.fromkeys(routing, m.KeyAddressRequest.FromString),
            },
        )

    def close(self) -> None:
        self.mailbox.close()

    def _answer(self, kind: str, request: m.KeyRequest | m.KeyAddressRequest) -> None:
        if self.silent:
            return
        answer: m.KeyResponse | m.KeyAddressResponse
        if kind == "storage":
            apply = self._put if request.type == m.PUT else self._get
            answer = m.KeyResponse(type=request.type, tuples=map(apply, request.tuples))
        else:
            found = [m.KeyAddressResponse.KeyAddress(key=key, ips=[self._server]) for key in request.keys]
            answer = m.KeyAddressResponse(addresses=found)
        answer.response_id = request.request_id
        self._pusher.push(request.response_address, answer.SerializeToString())

    def _get(self, pair: m.KeyTuple) -> m.KeyTuple:
        if pair.key not in self.stored:
            return m.KeyTuple(key=pair.key, error=m.KEY_DNE)
        lattice_type, payload = self.stored[pair.key]
        is_empty = lattice_type == m.LWW and not m.LWWValue.FromString(payload).value
        error = m.KEY_DNE if is_empty else m.NO_ERROR
        return m.KeyTuple(key=pair.key, lattice_type=lattice_type, payload=payload, error=error)

    def _put(self, pair: m.KeyTuple) -> m.KeyTuple:
        if pair.key in self.failing:
            return m.KeyTuple(key=pair.key, error=self.failing[pair.key])
        if self.stored.get(pair.key, (pair.lattice_type,))[0] != pair.lattice_type:
            return m.KeyTuple(key=pair.key)
        payload = pair.payload
        if pair.lattice_type == m.SET and pair.key in self.stored:
            both = (m.SetValue.FromString(each).values for each in (self.stored[pair.key][1], payload))
            payload = m.SetValue(values=sorted({*itertools.chain(*both)})).SerializeToString()
        elif pair.lattice_type == m.SINGLE_CAUSAL and pair.key in self.stored:
            payload = _merge_causal(self.stored[pair.key][1], payload)
        self.stored[pair.key] = (pair.lattice_type, payload)
        return m.KeyTuple(key=pair.key, lattice_type=pair.lattice_type)


def _merge_causal(stored: bytes, written: bytes) -> bytes:
    old, new = map(m.SingleKeyCausalValue.FromString, (stored, written))
    clocks = dict(old.vector_clock), dict(new.vector_clock)
    merged = {name: max(clock.get(name, 0) for clock in clocks) for name in {*clocks[0], *clocks[1]}}
    if merged in clocks:
        return written if merged == clocks[1] else stored
    values = sorted({*old.values, *new.values})
    return m.SingleKeyCausalValue(vector_clock=merged, values=values).SerializeToString()
