"""Count the words in many files in parallel, with a progress bar, and print the most frequent ones.

python map_files.py *.txt
"""

import sys
from collections import Counter
from pathlib import Path

import ray_sched


def count(text: str) -> Counter[str]:
    return Counter(text.lower().split())


def main(files: list[str]) -> None:
    with ray_sched.start() as client:
        texts = (Path(file).read_text() for file in files)
        total: Counter[str] = Counter()
        for counted in client.map(count, texts, progress=True):
            total += counted
    for word, number in total.most_common(3):
        print(number, word)


if __name__ == "__main__":
    main(sys.argv[1:])
