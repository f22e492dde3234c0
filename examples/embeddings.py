"""An embedding model that two executors keep loaded, and that batches the texts of concurrent callers.

pip install onnxruntime "tokenizers<1" huggingface_hub
ray-sched up --detach
python embeddings.py
curl -H "Authorization: Bearer $TOKEN" -d '["a good day"]' http://127.0.0.1:8266/functions/embed
"""

import functools
from importlib import import_module
from typing import Any

import numpy as np

import ray_sched

MODEL = "Xenova/all-MiniLM-L6-v2"


@functools.cache
def model() -> tuple[Any, Any]:
    # Only executors need these packages.
    hub, onnxruntime, tokenizers = map(import_module, ("huggingface_hub", "onnxruntime", "tokenizers"))
    tokenizer = tokenizers.Tokenizer.from_file(hub.hf_hub_download(MODEL, "tokenizer.json"))
    tokenizer.enable_padding()  # to the longest text of a batch
    tokenizer.enable_truncation(256)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1  # an executor has one core
    return tokenizer, onnxruntime.InferenceSession(hub.hf_hub_download(MODEL, "onnx/model.onnx"), options)


def embed(texts: list[str]) -> list[list[float]]:
    """Return a unit vector for a text."""
    tokenizer, session = model()
    encoded = tokenizer.encode_batch([*map(str, texts)])  # a caller's wrong type must not fail the others
    ids, mask = np.array([each.ids for each in encoded]), np.array([each.attention_mask for each in encoded])
    tokens = session.run(None, {"input_ids": ids, "attention_mask": mask, "token_type_ids": 0 * ids})[0]
    sums = (tokens * mask[:, :, None]).sum(axis=1)
    vectors: list[list[float]] = (sums / (sums**2).sum(axis=1, keepdims=True) ** 0.5).tolist()
    return vectors


if __name__ == "__main__":
    with ray_sched.connect() as client:
        remote = client.function(embed, name="embed", batch_size=32, setup=model, replicas=2)
        texts = ["How do I reset my password?", "The cat sleeps in the sun.", "Our offices close at six."]
        question = remote("I forgot my login.").result()
        scores = [float(np.dot(question, vector)) for vector in client.map(remote, texts)]
        print(texts[scores.index(max(scores))])
