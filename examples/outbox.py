"""A transactional outbox with SQLAlchemy: each committed order gets its job, even if the group is down.

    export DATABASE_URL=sqlite:///$PWD/shop.db
    ray-sched up --detach
    ray-sched deploy outbox --env DATABASE_URL
    python outbox.py  # once: creates the tables and the schedule
    uvicorn outbox:app
    curl -X POST 'http://127.0.0.1:8000/orders?article=tea'

A request commits its order together with a row that describes the job. After the response, it enqueues the
job, and deletes the row. A schedule sends the rows that an outage or a crash has left behind. A row may be
sent twice, but its idempotency key makes that one job.
"""

import logging
import os
import uuid
from typing import Any

from fastapi import BackgroundTasks, FastAPI
from sqlalchemy import JSON, String, create_engine, delete, select, update
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

import ray_sched

KEY_TTL_S = 7 * 86_400  # longer than any outage between an enqueue and the deletion of its row
ROWS_AT_ONCE = 500

log = logging.getLogger(__name__)
engine = create_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
sessions = sessionmaker(engine, expire_on_commit=False)
app = FastAPI()


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    article: Mapped[str] = mapped_column(String(100))
    is_invoiced: Mapped[bool] = mapped_column(default=False)


class UnsentJob(Base):
    __tablename__ = "outbox"
    key: Mapped[str] = mapped_column(String(32), primary_key=True)
    function: Mapped[str] = mapped_column(String(100))
    args: Mapped[list[Any]] = mapped_column(JSON)


@ray_sched.function(retries=20, retry_delay_s=(5, 600))
def write_invoice(order: int) -> None:
    with sessions.begin() as session:
        session.execute(update(Order).where(Order.id == order).values(is_invoiced=True))


FUNCTIONS = {"write_invoice": write_invoice}


def add_job(session: Session, function: str, *args: Any) -> str:
    """Add a job to the session's transaction, and return its key. The arguments must be JSON values."""
    key = uuid.uuid4().hex
    session.add(UnsentJob(key=key, function=function, args=args))
    return key


def send(key: str) -> bool:
    """Enqueue a row's job, and delete the row. Return False if the row is left for the schedule."""
    try:
        with sessions() as session:  # every sender reads the row, so duplicates have equal arguments
            job = session.get(UnsentJob, key)
        if job is not None:
            FUNCTIONS[job.function].options(key=key, key_ttl_s=KEY_TTL_S).enqueue(*job.args)
            with sessions.begin() as session:
                session.execute(delete(UnsentJob).where(UnsentJob.key == key))
    except Exception:
        log.exception("job %s stays in the outbox", key)
        return False
    return True


@ray_sched.function
def send_all() -> None:
    """Send all rows. A bad row blocks no other, and shows on the web page as a failure of this job."""
    last_key = ""
    left: list[str] = []
    while True:
        query = select(UnsentJob.key).where(UnsentJob.key > last_key).order_by(UnsentJob.key)
        with sessions() as session:
            keys = session.scalars(query.limit(ROWS_AT_ONCE)).all()
        if not keys:
            break
        left += [key for key in keys if not send(key)]
        last_key = keys[-1]
    if left:
        raise RuntimeError(f"unsent rows in the outbox: {len(left)}, such as {left[0]}")


@app.post("/orders")
def place_order(article: str, after_response: BackgroundTasks) -> int:
    with sessions.begin() as session:
        order = Order(article=article)
        session.add(order)
        session.flush()  # assigns the id
        key = add_job(session, "write_invoice", order.id)
    after_response.add_task(send, key)
    return order.id


if __name__ == "__main__":
    Base.metadata.create_all(engine)
    with ray_sched.connect() as client:
        client.schedule("outbox", "outbox.send_all", "*/10 * * * * *")
