"""A shopping cart that many programs and functions update concurrently, without losing an update.

python cart.py
"""

import uuid

import ray_sched

PRICES = {"apples": 3, "bread": 2}


def add(cart: str, article: str, number: int) -> None:
    library = ray_sched.library()  # the key-value store, for functions on executors
    library.counter(f"{cart}/{article}").add(number)
    library.set(cart).add(article)


def total(cart: str) -> int:
    library = ray_sched.library()
    return sum(PRICES[article] * library.counter(f"{cart}/{article}").value for article in library.set(cart))


if __name__ == "__main__":
    cart = f"cart-{uuid.uuid4()}"
    with ray_sched.start() as client:
        added = [client.submit(add, cart, article, 1) for article in PRICES for _ in range(10)]
        for future in added:
            future.result()
        print("The cart costs", client.submit(total, cart).result())
