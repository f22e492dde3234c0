"""A web service that keeps a model loaded and streams its tokens. The group is the web server.

ray-sched up --detach    # prints a URL with a TOKEN
python tokens.py
curl -N -H "Authorization: Bearer TOKEN" -d '["red"]' http://127.0.0.1:8266/functions/tokens
"""

import itertools
from collections.abc import Iterator

import ray_sched

model: dict[str, str] = {}


def load_model() -> None:
    """Load the model before the first call. This one only knows which word follows another."""
    print("loading the model")
    model.update(itertools.pairwise(["red", "orange", "yellow", "green", "blue"]))


with ray_sched.connect() as client:

    @client.function(name="tokens", setup=load_model)  # for a real model, add executor="gpu"
    def tokens(word: str) -> Iterator[str]:
        while word := model.get(word, ""):
            yield word

    print(*tokens.stream("red"))
