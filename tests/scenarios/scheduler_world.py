"""The commands of transcripts for a scheduler: a `World` with the real `Pinning` and Cloudburst executors."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable

from ray_sched.client.request_builders import check_consistency
from ray_sched.config import PolicyConfig
from ray_sched.core.calls.effects import Effects, Sends
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.cloudburst.cloudburst_messages import CALL, SCHEDULE, CloudburstCall, split
from ray_sched.core.executors.executor import Address, Status
from ray_sched.core.pins.events import (
    Effect,
    PinRequest,
    PinsDone,
    SendPin,
    SendUnpin,
    answer_name,
    pin_requests,
)
from ray_sched.core.pins.pinning import Pinning
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.checks import check_calls, check_pins, check_table
from tests.core.tables import config_of
from tests.scenarios.language import (
    Ids,
    Words,
    address,
    address_text,
    call_text,
    dag,
    dag_call,
    schedule_text,
    values,
)
from tests.world import files
from tests.world.messages import error_of
from tests.world.world import World

STEP_S = 0.5
"""How often the scheduler looks at the time."""


class SchedulerWorld(World):
    """Each method `do_...` is a command; README.md explains them."""

    def __init__(self) -> None:
        self.do_config()

    def command(self, line: str) -> list[str]:
        """Carry out one line of a transcript; returns the output."""
        verb, *words = line.split()
        self._output: list[str] = []
        getattr(self, f"do_{verb.replace('-', '_')}")(*words)
        self._flush(self._send)
        check_calls(self.owner)
        check_pins(self.pinning)
        check_table(self.table)
        return [self._ids.shorten(text) for text in self._output]

    def do_config(self, *words: str) -> None:
        given = Words(words)
        is_near, self._is_manual = given.flag("local"), given.flag("manual")
        policy = PolicyConfig(name=given.take("policy", "locality"), random_threshold=0.0)
        self._capacity = int(given.take("capacity") or not is_near)
        given.finish()
        super().__init__(100.0)
        self.unix_s = self.now  # transcripts show it
        self._ids = Ids()
        self.functions: dict[Address, list[str]] = {}
        self._gpus: set[Address] = set()
        self._silent: set[Address] = set()
        self.unanswered: list[SendPin] = []
        self.dags: dict[str, tuple[cb.Dag, list[PinRequest]]] = {}
        self._continuations: list[cb.Continuation] = []
        self.config, self.files = config_of(policy, local=is_near), files.in_memory()
        self.build(random.Random(0), self)
        self.handler.on_supply({})  # no executor starts by itself
        self.learn((), [], self.now)
        self._rng = self.owner._rng  # one sequence for calls and pins
        self._rng.seed(0)
        self.do_restart()

    # --- executors ---

    def do_executors(self, *executors: str) -> None:
        for executor in executors:
            if executor != "gpu":
                self._gpus |= {address(executor)} if "gpu" in executors else set()
                self.do_status(executor)

    def do_status(self, executor: str, *functions: str) -> None:
        self.functions[address(executor)] = list(functions)
        self._silent.discard(address(executor))
        self._report(address(executor))

    def do_report(self, *executors: str) -> None:
        for executor in map(address, executors) if executors else [*self.functions]:
            self._report(executor)

    def do_answer(self, verdict: str, *words: str) -> None:
        addresses = [address(word) for word in words if word != "named"]
        pin = next(pin for pin in self.unanswered if not addresses or pin.address in addresses)
        self.unanswered.remove(pin)
        self._answer(pin, {"accept": True, "reject": False}[verdict], is_named="named" in words)
        if "named" not in words:  # Cloudburst executors report after each pin
            self._report(pin.address)

    def do_gone(self, *executors: str) -> None:
        for executor in map(address, executors):
            self.table.on_status(Status(*executor, running=False), self.now)
            self._on_gone(executor)

    def do_silence(self, *executors: str) -> None:
        self._silent.update(map(address, executors))

    def do_cached(self, ip: str, *keys: str) -> None:
        self.table.cached_keys.set(ip, keys)

    def _report(self, executor: Address) -> None:
        status = self._status(executor)
        self.table.on_status(status, self.now)
        self._carry_out(self.pinning.on_status(executor, status.functions, self.now))

    def _status(self, executor: Address) -> Status:
        return Status(
            *executor, tuple(self.functions[executor]), kind="gpu" if executor in self._gpus else "cpu"
        )

    def _answer(self, pin: SendPin, accepts: bool, *, is_named: bool) -> None:
        held = self.functions[pin.address]
        if accepts and pin.function not in held:
            held.append(pin.function)
        if self._is_manual:
            self._say(f"{address_text(pin.address)} {'accepts' if accepts else 'rejects'} {pin.function}")
        name = answer_name(pin.address, pin.function) if is_named else ""
        self._carry_out(self.pinning.on_answer(accepts, name, self.now))

    def _on_gone(self, executor: Address) -> None:
        self.functions.pop(executor, None)
        self.unanswered = [pin for pin in self.unanswered if pin.address != executor]
        self._carry_out(self.pinning.on_gone(executor, self.now))

    # --- DAGs ---

    def do_create(self, *words: str) -> None:
        given = Words(words)
        replicas = int(given.take("replicas", "1"))
        message = dag(given)
        given.finish()
        requests = pin_requests(message, replicas)
        self.dags[message.name] = message, requests
        self._carry_out(self.pinning.create(message.name, requests, self.now)[1])

    def do_delete(self, name: str) -> None:
        self.owner.stats.update()
        del self.dags[name], self.plans[name]
        self.dispatcher.targets.clear()
        self._carry_out(self.pinning.release(name, self.now))

    def do_restart(self) -> None:
        self.pinning = Pinning(
            self.table, self._rng, functions_per_executor=self._capacity, pin_timeout_s=10.0, settle_s=1.0
        )
        self.do_reconcile()

    def do_reconcile(self) -> None:
        dags = {name: self.dags[name][1] for name in self.plans}
        creating = self.dags.keys() - self.plans.keys()
        self._carry_out(self.pinning.reconcile(dags, creating, self.now, self.now))

    def do_show(self) -> None:
        held = self.pinning.held()
        for executor, known in sorted(self.table.executors.items()):
            functions = []
            for function in sorted(known.functions):
                dags = [pin.dag for pin in held if (pin.address, pin.function) == (executor, function)]
                functions.append(f"{function} ({', '.join(dags)})")
            self._say(f"{known.name}: {', '.join(functions) or 'nothing'}")
        for name, missing in self.pinning.missing().items():
            self._say(f"{name} lacks {' '.join(missing)}")

    def _carry_out(self, effects: Iterable[Effect]) -> None:
        sent = []
        for effect in effects:
            match effect:
                case SendPin(executor, function, batching):
                    self._say(f"{address_text(executor)} <- pin {function}{' batching' if batching else ''}")
                    sent.append(effect)
                case SendUnpin(executor, function):
                    self._say(f"{address_text(executor)} <- unpin {function}")
                    sent.append(effect)
                case PinsDone(_, name, _, reason) if reason:
                    del self.dags[name]
                    self._say(f"{name} is not created: {reason}")
                case PinsDone(_, name):
                    self.plans[name] = plan_of(self.dags[name][0])
                    self._say(f"{name} is created")
        for effect in sent:
            self._receive(effect)

    def _receive(self, effect: SendPin | SendUnpin) -> None:
        functions = self.functions.get(effect.address)
        if functions is None:
            return
        if isinstance(effect, SendUnpin):
            if effect.function in functions:
                functions.remove(effect.function)
        elif self._is_manual:
            self.unanswered.append(effect)
        else:
            self._answer(effect, True, is_named=True)
        if not self._is_manual:
            self._report(effect.address)

    # --- calls ---

    def do_one_shot(self, name: str, *words: str) -> None:
        given = Words(words)
        locations = given.listed("storage")
        call = cb.FunctionCall(
            name=name,
            response_key=given.take("key"),
            consistency=check_consistency(given.take("consistency", "normal")),
            locations=locations,
            source_hint=cb.STORAGE if locations else cb.CLIENT,
        )
        call.arguments.values.extend(values(",".join(given.plain)))
        self._submit(call, self._send)

    def do_call(self, *words: str) -> None:
        self._submit(dag_call(words), self._send)

    def do_place(self, *words: str) -> None:
        self._submit(dag_call(words), self._say_places)

    def _submit(self, call: CloudburstCall, show: Callable[[Sends], None]) -> None:
        header, arguments = split(call)
        id = (
            header.fields.result_key
            if not header.is_dag and header.fields.result_key
            else self.owner.new_id()
        )
        for _, error in self.owner.submit(header, [id], [arguments], self.now):
            self._say(f"refused: {error}")
        if any(each.id == id for each in self.dispatcher.waiting):
            self._say(f"{id} waits for an executor")
        self._flush(show)

    def do_done(self, result: str) -> None:
        """The sink of the last call is done. Its executor sends the continuation that its schedule had."""
        continuation = self._continuations.pop()
        continuation.result = values(result)[0].SerializeToString(deterministic=True)
        self.owner.continue_dag(continuation, self.now)

    def _flush(self, show: Callable[[Sends], None]) -> None:
        self.turn()
        effects, self.effects = self.effects, Effects()
        if effects.to_cloudburst:
            show(effects.to_cloudburst)
        for schedule in _schedules(effects.to_cloudburst)[:1]:
            if schedule.continuation.name:
                schedule.continuation.id = schedule.id
                self._continuations.append(schedule.continuation)
        errors = [(to, error) for to, (error,) in effects.to_callers]
        errors += [
            (f"key {w.key}{f' (causal, by {w.writer})' if w.writer else ''}", w.content)
            for w in self.answer_writes()
        ]
        for to, error in errors:
            self._say(f"{to} <- {error_of(error).removeprefix('ERROR: ')}")

    def _send(self, sends: Sends) -> None:
        for executor, kind, message in sends:
            if kind == CALL:
                self._say(f"{executor.name} <- {call_text(cb.FunctionCall.FromString(message))}")
            elif kind == SCHEDULE:
                schedule = cb.DagSchedule.FromString(message)
                triggers = " ".join(schedule.triggers)
                self._say(f"{executor.name} <- schedule {schedule.target_function} after {triggers}")
            else:
                trigger = cb.DagTrigger.FromString(message)
                self._say(f"{executor.name} <- trigger {trigger.target_function} from {trigger.source}")
        for common in sorted({schedule_text(schedule) for schedule in _schedules(sends)}):
            self._say(f"  each schedule: {common}")

    def _say_places(self, sends: Sends) -> None:
        places = _schedules(sends)[0].locations
        self._say(" ".join(f"{function}@{places[function]}" for function in sorted(places)))

    def do_statistics(self) -> None:
        """Show which calls were counted since the last time."""
        batch = self.owner.stats.arrivals.take()
        if batch is not None:
            self._say(f"functions: {batch.functions}, seconds between calls of DAGs: {batch.dags}")

    # --- time ---

    def do_later(self, duration: str) -> None:
        start, until = self.now, self.now + float(duration.removesuffix("s"))
        while self.now < until:
            self.now = min(self.now + STEP_S, until)
            before = len(self._output)
            for executor in self.functions:
                if executor in self.table.executors and executor not in self._silent:
                    self.table.on_status(self._status(executor), self.now)
            self._tick()
            self._output[before:] = [
                f"after {self.now - start:g} s: {line}" for line in self._output[before:]
            ]

    def do_suspend(self, duration: str) -> None:
        self.now += float(duration.removesuffix("s"))
        self._tick()

    def _tick(self) -> None:
        self._carry_out(self.pinning.tick(self.now))
        for executor in self.table.remove_silent(self.now, STEP_S):
            self._say(f"{address_text(executor)} counts as gone")
            self._on_gone(executor)

    def _say(self, line: str) -> None:
        self._output.append(line)


def _schedules(sends: Sends) -> list[cb.DagSchedule]:
    return [cb.DagSchedule.FromString(message) for _, kind, message in sends if kind == SCHEDULE]
