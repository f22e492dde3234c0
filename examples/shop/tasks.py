"""The background work of the shop. Importing this module needs no group.

python tasks.py    # at each deployment: registers this code, and the schedule
"""

import ray_sched

PRICES = {"apples": 3, "bread": 2}


@ray_sched.function(retries=5, retry_on=ConnectionError, retry_delay_s=10)
def charge(order: str, article: str) -> int:
    """Take the money, and then confirm the order. An unknown article gives a failed job."""
    price = PRICES[article]
    ray_sched.library().dict("shop/paid")[order] = price  # a second attempt writes the same
    send_mail.options(key=f"thanks-{order}").enqueue(order, f"Thank you for the {article}.")
    send_mail.options(key=f"review-{order}", delay_s=3 * 86_400).enqueue(order, "How was it?")
    return price


@ray_sched.function(retries=20, retry_delay_s=(10, 3600))
def send_mail(order: str, text: str) -> None:
    print(f"Mail for order {order}: {text}")  # `ray-sched logs` shows it


@ray_sched.function
def report() -> int:
    return sum(ray_sched.library().dict("shop/paid").values())


if __name__ == "__main__":
    import tasks  # under this name, the functions are those of the web workers

    with ray_sched.connect() as client:
        client.schedule("shop-report", tasks.report, "30 2 * * *", timezone="Europe/Berlin")
