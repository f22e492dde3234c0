"""Fakes of Cloudburst's programs that run functions, depart, exit and gossip, with shorter periods.

What they do was observed on the real programs in cluster mode.
"""

from __future__ import annotations

import pickle
import random
import socket
import threading
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any, Final

import cloudpickle
import zmq

from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire import ports
from tests.wire.fakes import FakeAnna, Mailbox, Pusher
from tests.wire.fakes import messages as m

PERIOD_S: Final = 0.5
"""The period of statuses and gossip. The real one is 5 s."""
RESTART_S: Final = 0.3


def value_of(given: Any) -> m.Value:
    return m.Value(body=cloudpickle.dumps(given))


def loaded(value: m.Value) -> Any:
    return pickle.loads(value.body)


class Anna(FakeAnna):
    """A store in which the later timestamp wins. `history` has all values that each key has had."""

    def __init__(self, ip: str, pusher: Pusher) -> None:
        self.history = defaultdict[str, list[bytes]](list)
        self._lock = threading.Lock()
        super().__init__(ip, pusher)

    def read(self, key: str) -> bytes | None:
        history = self.history.get(key)
        return (history[-1] or None) if history else None

    def write(self, key: str, value: bytes) -> None:
        payload = m.LWWValue(timestamp=int(time.time() * 10), value=value).SerializeToString()
        self._put(m.KeyTuple(key=key, lattice_type=m.LWW, payload=payload))

    def add_to_set(self, key: str, member: bytes) -> None:
        payload = m.SetValue(values=[member]).SerializeToString()
        self._put(m.KeyTuple(key=key, lattice_type=m.SET, payload=payload))

    def _put(self, pair: m.KeyTuple) -> m.KeyTuple:
        with self._lock:
            if pair.lattice_type == m.LWW:
                written = m.LWWValue.FromString(pair.payload)
                stored = m.LWWValue.FromString(self.stored.get(pair.key, (m.LWW, b""))[1])
                if written.timestamp < stored.timestamp:
                    return m.KeyTuple(key=pair.key, lattice_type=m.LWW)
                self.history[pair.key].append(written.value)
            return super()._put(pair)


class _ProcessExitError(Exception):
    pass


class Executor:
    """An executor thread with its start script, which restarts it after an unpin or a crash.

    It does one thing at a time, and reads its ports in the real order. So it reads an unpin before its queued
    calls. `lost` has the ids of the calls that it had received and not finished at an exit. A process exits
    only when its statuses are delivered, so it hangs while one of its schedulers is down.
    """

    def __init__(self, ip: str, tid: int, schedulers: Sequence[str], management: str, anna: Anna) -> None:
        self.ip, self.tid = ip, tid
        self.functions: list[str] = []
        self.lost: set[str] = set()
        self.starts = 0
        self._schedulers, self._management, self._anna = schedulers, management, anna
        self._must_exit = self._is_stopped = False
        self._thread = threading.Thread(target=self._restart_until_stopped, daemon=True)
        self._thread.start()

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def address(self, port: str) -> str:
        return ports.tcp(self.ip, getattr(ports.CLASSIC, port) + self.tid)

    def crash(self) -> None:
        self._must_exit = True

    def close(self) -> None:
        """End the process without a last status, and do not restart it."""
        self._is_stopped = True
        self._thread.join()

    def _restart_until_stopped(self) -> None:
        while not self._is_stopped:
            with zmq.Context() as context, closing(Pusher()) as self._pusher:
                self._run_process(context)
            time.sleep(RESTART_S)
            while not (self._is_stopped or all(map(_takes_statuses, self._schedulers))):
                time.sleep(RESTART_S)

    def _run_process(self, context: zmq.Context[Any]) -> None:
        handlers = {
            "pin": self._on_pin,
            "unpin": self._on_unpin,
            "call": self._on_call,
            "schedule": self._on_schedule,
            "trigger": self._on_trigger,
            "depart": self._on_depart,
        }
        sockets = {port: context.socket(zmq.PULL) for port in handlers}
        poller = zmq.Poller()
        for port, pull in sockets.items():
            pull.bind(self.address(port))
            poller.register(pull, zmq.POLLIN)
        self._loaded: dict[str, Callable[..., Any]] = {}
        self._schedules: dict[tuple[str, str], m.DagSchedule] = {}
        self._triggers = defaultdict[tuple[str, str], list[m.DagTrigger]](list)
        self._must_exit = self._is_departing = False
        self.starts += 1
        self._report()
        began, busy_s = time.monotonic(), 0.0
        try:
            while not (self._must_exit or self._is_stopped):
                ready = dict(poller.poll(20))
                work_began = time.monotonic()
                for port, pull in sockets.items():
                    while pull in ready and pull.poll(0):
                        handlers[port](pull.recv())
                        if port != "schedule":
                            break
                now = time.monotonic()
                busy_s += now - work_began
                if now - began > PERIOD_S:
                    self._report(busy_s / (now - began))
                    began, busy_s = now, 0.0
                    self._exit_if_departed()
        except _ProcessExitError:
            pass
        self.functions = []
        self.lost.update(id for id, _ in self._schedules)
        while sockets["schedule"].poll(0):
            self.lost.add(m.DagSchedule.FromString(sockets["schedule"].recv()).id)
        for pull in sockets.values():
            pull.close(0)

    def _report(self, utilization: float = 0.0) -> None:
        status = m.ThreadStatus(
            ip=self.ip,
            tid=self.tid,
            functions=self.functions,
            utilization=utilization,
            running=not self._is_departing,
        )
        for ip in self._schedulers:
            self._pusher.push(ports.tcp(ip, ports.STATUS), status.SerializeToString())

    def _function(self, name: str) -> Callable[..., Any]:
        if name not in self._loaded:
            self._loaded[name] = self._await_value(f"funcs/{name}")
        return self._loaded[name]

    def _await_value(self, key: str) -> Any:
        while (stored := self._anna.read(key)) is None:
            if self._is_stopped:
                raise _ProcessExitError
            time.sleep(0.005)
        return loaded(m.Value.FromString(stored))

    def _run(self, name: str, values: Sequence[m.Value]) -> m.Value:
        given = [*map(loaded, values)]
        arguments = [self._await_value(x.key) if isinstance(x, CloudburstReference) else x for x in given]
        return value_of(self._function(name)(None, *arguments))

    def _on_pin(self, raw: bytes) -> None:
        pin = m.PinFunction.FromString(raw)
        accepts = not self._loaded or pin.name in self._loaded  # the functions of one-shot calls count
        if accepts:
            self._function(pin.name)
            self.functions = [pin.name]
        answer = m.GenericResponse(success=accepts).SerializeToString()
        self._pusher.push(ports.tcp(pin.response_address, ports.PIN_ACCEPT), answer)
        self._report()

    def _on_unpin(self, name: bytes) -> None:
        if name.decode() in self._loaded:
            raise _ProcessExitError
        self._report()

    def _on_call(self, raw: bytes) -> None:
        call = m.FunctionCall.FromString(raw)
        self._anna.write(call.response_key, self._run(call.name, call.arguments.values).SerializeToString())
        self._report()

    def _on_schedule(self, raw: bytes) -> None:
        schedule = m.DagSchedule.FromString(raw)
        self._schedules[schedule.id, schedule.target_function] = schedule
        self._run_if_triggered(schedule.id, schedule.target_function)

    def _on_trigger(self, raw: bytes) -> None:
        trigger = m.DagTrigger.FromString(raw)
        self._triggers[trigger.id, trigger.target_function].append(trigger)
        self._run_if_triggered(trigger.id, trigger.target_function)

    def _run_if_triggered(self, id: str, name: str) -> None:
        schedule, triggers = self._schedules.get((id, name)), self._triggers[id, name]
        if schedule is None or len(triggers) < len(schedule.triggers):
            return
        key = schedule.output_key or id
        if name not in self._loaded:
            self.lost.add(id)
            error = f"ERROR: {name} not in function cache", _reply(error=m.EXECUTION_ERROR)
            self._anna.write(key, value_of(error).SerializeToString())
            return
        passed = [value for trigger in triggers for value in trigger.arguments.values]
        result = self._run(name, [*schedule.arguments[name].values, *passed])
        sinks = [link.sink for link in schedule.dag.connections if link.source == name]
        for sink in sinks:
            trigger = m.DagTrigger(id=id, source=name, target_function=sink, arguments={"values": [result]})
            self._pusher.push(_port_at(schedule.locations[sink], "trigger"), trigger.SerializeToString())
        if not sinks:
            self._anna.write(key, result.SerializeToString())
        del self._schedules[id, name], self._triggers[id, name]

    def _on_depart(self, _: bytes) -> None:
        self._is_departing, self.functions = True, []
        # The real one may exit at once, and lose a call that is on its way, with any scheduler.
        self._may_exit_at = time.monotonic() + PERIOD_S
        self._report()

    def _exit_if_departed(self) -> None:
        if self._is_departing and not self._schedules and time.monotonic() >= self._may_exit_at:
            self._pusher.push(ports.tcp(self._management, ports.MGMT_DEPART), self.ip.encode())
            self._is_stopped = True


def _takes_statuses(ip: str) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((ip, ports.STATUS)) == 0


def _port_at(location: str, port: str) -> str:
    ip, _, tid = location.partition(":")
    return ports.tcp(ip, getattr(ports.CLASSIC, port) + int(tid))


class Scheduler:
    """A scheduler. It pins a DAG once, lists a killed executor for ever, and never learns of a deletion.

    Its test fails where the real one would crash. `peers` returns the management node's list.
    """

    def __init__(self, ip: str, routing: str, anna: Anna, peers: Callable[[], Sequence[str]]) -> None:
        self.ip = ip
        self.dags: dict[str, m.Dag] = {}
        self.locations = defaultdict[str, set[str]](set)
        self.free: set[str] = set()
        self._anna, self._peers = anna, peers
        self._listed: dict[str, list[str]] = {}
        self._lock = threading.Lock()
        self._pusher = Pusher()
        self._answers = Mailbox({"pin": ports.tcp(ip, ports.PIN_ACCEPT)})
        requests: dict[int, Callable[[bytes], bytes]] = {
            ports.CONNECT: lambda _: routing.encode(),
            ports.FUNCTION_CREATE: self._create_function,
            ports.FUNCTION_CALL: self._call,
            ports.DAG_CREATE: self._create_dag,
            ports.DAG_CALL: self._call_dag,
            ports.DAG_DELETE: self._delete_dag,
        }
        self._handlers = {**requests, ports.STATUS: self._on_status, ports.SCHEDULER_UPDATE: self._on_update}
        self._mailbox = Mailbox(
            {str(port): ports.tcp(ip, port) for port in self._handlers},
            self._on_message,
            replies=frozenset(map(str, requests)),
        )
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._gossip, daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._stopping.set()
        self._thread.join()
        with closing(self._pusher), self._answers:
            self._mailbox.close()

    def _on_message(self, port: str, raw: bytes) -> bytes | None:
        with self._lock:
            return self._handlers[int(port)](raw)

    def _create_function(self, raw: bytes) -> bytes:
        function = m.Function.FromString(raw)
        self._anna.write(f"funcs/{function.name}", function.body)
        self._anna.add_to_set("funcs/index-allfuncs", f"funcs/{function.name}".encode())
        return _reply(success=True)

    def _call(self, raw: bytes) -> bytes:
        if not self.free:
            return _reply(error=m.NO_RESOURCES)
        call = m.FunctionCall.FromString(raw)
        call.response_key = call.response_key or str(uuid.uuid4())
        self.free.remove(location := random.choice(sorted(self.free)))
        self._pusher.push(_port_at(location, "call"), call.SerializeToString())
        return _reply(success=True, response_id=call.response_key)

    def _create_dag(self, raw: bytes) -> bytes:
        dag = m.Dag.FromString(raw)
        if dag.name in self.dags:
            return _reply(error=m.DAG_ALREADY_EXISTS)
        self._anna.write(dag.name, raw)
        for function in dag.functions:
            location = min(self.free)
            self.free.remove(location)
            self._answers.clear()
            pin = m.PinFunction(name=function.name, response_address=self.ip)
            self._pusher.push(_port_at(location, "pin"), pin.SerializeToString())
            assert m.GenericResponse.FromString(self._answers.wait_for("pin")[0]).success
            self.locations[function.name].add(location)
        self.dags[dag.name] = dag
        return _reply(success=True)

    def _call_dag(self, raw: bytes) -> bytes:
        call = m.DagCall.FromString(raw)
        if (dag := self.dags.get(call.name)) is None:
            return _reply(error=m.NO_SUCH_DAG)
        if not all(self.locations[each.name] for each in dag.functions):
            return _reply(error=m.NO_RESOURCES)
        picked = {each.name: random.choice(sorted(self.locations[each.name])) for each in dag.functions}
        id = str(uuid.uuid4())
        for name, location in picked.items():
            sources = [link.source for link in dag.connections if link.sink == name]
            schedule = m.DagSchedule(id=id, dag=dag, locations=picked, arguments=call.function_args)
            schedule.target_function, schedule.start_time = name, time.time()
            schedule.triggers.extend(sources or ["BEGIN"])
            self._pusher.push(_port_at(location, "schedule"), schedule.SerializeToString())
            if not sources:
                trigger = m.DagTrigger(id=id, source="BEGIN", target_function=name)
                self._pusher.push(_port_at(location, "trigger"), trigger.SerializeToString())
        return _reply(success=True, response_id=id)

    def _delete_dag(self, name: bytes) -> bytes:
        if name.decode() not in self.dags:
            return _reply(error=m.NO_SUCH_DAG)
        for function in self.dags.pop(name.decode()).functions:
            for location in self.locations[function.name]:
                self._pusher.push(_port_at(location, "unpin"), function.name.encode())
        return _reply(success=True)

    def _on_status(self, raw: bytes) -> None:
        status = m.ThreadStatus.FromString(raw)
        location = f"{status.ip}:{status.tid}"
        for function in self._listed.pop(location, ()):
            self.locations[function].discard(location)
        if not status.running:
            self.free.discard(location)
            return
        self._listed[location] = [*status.functions]
        for function in status.functions:
            self.locations[function].add(location)
        if not status.functions:
            self.free.add(location)

    def _on_update(self, raw: bytes) -> None:
        update = m.SchedulerStatus.FromString(raw)
        for name in {*update.dags} - self.dags.keys():
            stored = self._anna.read(name)
            assert stored is not None, f"AttributeError: the store has no DAG {name}"
            self.dags[name] = m.Dag.FromString(stored)
        for place in update.function_locations:
            self.locations[place.name].add(f"{place.ip}:{place.tid}")

    def _gossip(self) -> None:
        while not self._stopping.wait(PERIOD_S):
            with self._lock:
                update = m.SchedulerStatus(dags=self.dags)
                for function, locations in self.locations.items():
                    for ip, _, tid in (each.partition(":") for each in locations):
                        update.function_locations.add(name=function, ip=ip, tid=int(tid))
            for ip in {*self._peers()} - {self.ip}:
                self._pusher.push(ports.tcp(ip, ports.SCHEDULER_UPDATE), update.SerializeToString())


def _reply(**fields: Any) -> bytes:
    return m.GenericResponse(**fields).SerializeToString()
