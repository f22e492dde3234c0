"""Creating and deleting DAGs: what executors are asked to hold, and what their answers lead to."""

from __future__ import annotations

from contextlib import closing

from ray_sched.wire import ports
from tests.wire.fakes import AnnaClient, LegacyClient, Stage, Verdict, dag
from tests.wire.fakes import messages as m


def test_a_pin_names_the_function_and_where_to_answer(stage: Stage) -> None:
    stage.executors(2)
    for batching in (False, True):
        name = stage.function()
        stage.create_dag([m.Dag.FunctionReference(name=name, batching=batching)])
        _, pin = stage.receiver("pin", name=name)
        assert pin == m.PinFunction(name=name, response_address=stage.scheduler_ip, batching=batching)


def test_a_cloudburst_executor_with_a_batching_function_gets_no_other_one(stage: Stage) -> None:
    """It would end."""
    [executor] = stage.executors(1)
    batching = [m.Dag.FunctionReference(name=stage.function(), batching=True)]
    plain = stage.create_dag([stage.function()])
    assert stage.client.create_dag(stage.dag_name(), batching).error == m.NO_RESOURCES
    assert stage.client.delete_dag(plain).success
    stage.create_dag(batching)
    assert stage.client.create_dag(stage.dag_name(), [stage.function()]).error == m.NO_RESOURCES
    assert len(executor.received("pin")) == 2


def test_a_dag_is_created_again_on_executors_that_do_not_restart(stage: Stage) -> None:
    """Cloudburst executors restart when they are told to unpin a function."""
    executors = stage.executors(4, reports_unpins=False)
    functions = [stage.function(), stage.function()]
    name = stage.create_dag(functions, [(functions[0], functions[1])])
    first = [executor for executor in executors if executor.received("pin")]
    for executor in first:
        executor.verdict = Verdict.IGNORE
    assert stage.client.delete_dag(name).success
    stage.create_dag(functions, [(functions[0], functions[1])], name=name)
    assert [len(executor.received("pin")) for executor in executors] == [1] * len(executors)


def test_an_executor_holds_one_function_in_cluster_mode(cluster_stage: Stage) -> None:
    [executor] = cluster_stage.executors(1)
    first, second = cluster_stage.function(), cluster_stage.function()
    cluster_stage.create_dag([first])
    reply = cluster_stage.client.create_dag(cluster_stage.dag_name(), [second])
    assert (reply.success, reply.error) == (False, m.NO_RESOURCES)
    assert [pin.name for pin in executor.received("pin")] == [first]


def test_if_all_executors_reject_the_other_pins_are_undone(stage: Stage) -> None:
    accepted, rejected = stage.function("accepted"), stage.function("rejected")
    executors = stage.executors(
        2, verdict=lambda pin: Verdict.ACCEPT if pin.name == accepted else Verdict.REJECT
    )
    name, links = stage.dag_name(), [(accepted, rejected)]
    reply = stage.client.create_dag(name, [accepted, rejected], links)
    assert (reply.success, reply.error) == (False, m.NO_RESOURCES)
    holder, _ = stage.receiver("pin", name=accepted)
    holder.wait_for("unpin", where=lambda unpin: unpin.name == accepted)
    assert stage.client.call_dag(name).error == m.NO_SUCH_DAG

    for executor in executors:
        executor.verdict = Verdict.ACCEPT
    stage.create_dag([accepted, rejected], links, name=name)


def test_an_executor_that_does_not_answer_can_be_pinned_on_later(stage: Stage) -> None:
    [executor] = stage.executors(1, verdict=Verdict.IGNORE)
    reply = stage.client.create_dag(stage.dag_name(), [stage.function()])
    assert (reply.success, reply.error) == (False, m.NO_RESOURCES)
    # Cloudburst answers name neither executor nor function. The next one could be the late one, so the
    # scheduler needs another sign; and after the first DAG the executor's status does not change any more.
    executor.verdict = Verdict.ACCEPT
    function = stage.function()
    for _ in range(3):
        assert stage.client.call_dag(stage.create_dag([function])).success


def test_a_deleted_dag_is_unpinned_and_can_be_created_again(stage: Stage) -> None:
    [executor] = stage.executors(1)
    shared, alone = stage.function("shared"), stage.function("alone")
    other, name = stage.create_dag([shared]), stage.create_dag([shared, alone], [(shared, alone)])
    assert stage.client.create_dag(name, [alone]).error == m.DAG_ALREADY_EXISTS
    for number in (1, 2):
        reply = stage.client.delete_dag(name)
        assert (reply.success, reply.error) == (True, m.NO_CLOUDBURST_ERROR)
        assert stage.client.call_dag(name).error == m.NO_SUCH_DAG
        assert stage.client.delete_dag(name).error == m.NO_SUCH_DAG
        executor.wait_for("unpin", number)
        stage.create_dag([shared, alone], [(shared, alone)], name=name)
        reply = stage.client.call_dag(name)
        assert reply.success
        with closing(AnnaClient(stage.client.connect(), stage.node(), stage.pusher)) as anna:
            anna.put(reply.response_id, m.LWW, m.LWWValue(timestamp=1, value=b"the unpin waits for it"))
    assert {unpin.name for unpin in executor.received("unpin")} == {alone}
    assert stage.client.call_dag(other).success


def test_a_request_that_waits_for_pins_delays_no_other(stage: Stage) -> None:
    executors = stage.executors(2, verdict=Verdict.HOLD)
    waiting, known = stage.function("waiting"), stage.function("known")
    name = stage.dag_name()
    with LegacyClient(stage.scheduler_ip) as creator:
        creator.send(ports.DAG_CREATE, dag(name, [waiting]).SerializeToString())
        stage.receiver("pin", name=waiting)

        assert stage.client.connect()
        assert known in stage.client.list()
        assert stage.client.create_function(known, b"again").success
        assert stage.client.call(known).success
        assert stage.client.call_dag(name).error == m.NO_SUCH_DAG
        assert stage.client.delete_dag(stage.dag_name()).error == m.NO_SUCH_DAG

        assert not creator.has_reply(ports.DAG_CREATE)
        for executor in executors:
            executor.verdict = Verdict.ACCEPT
            executor.answer_held()
        assert m.GenericResponse.FromString(creator.receive(ports.DAG_CREATE)).success


def test_names_with_control_characters_are_refused(stage: Stage) -> None:
    function = stage.function()
    for reply in (
        stage.client.create_function(f"{function}\n", b"never run"),
        stage.client.create_dag(f"{stage.dag_name()}\n", [function]),
    ):
        assert (reply.success, reply.error) == (False, m.EXECUTION_ERROR)
