"""Check many links in parallel. Each executor runs up to 100 requests concurrently.

pip install httpx
python check_links.py URL...
"""

import sys

import httpx

import ray_sched

with ray_sched.start() as client:

    @client.function
    async def status(url: str) -> int:
        async with httpx.AsyncClient() as http:
            return (await http.get(url)).status_code

    urls = sys.argv[1:]
    for url, found in zip(urls, client.map(status.options(retries=2), urls, errors="return"), strict=True):
        print(url, found)
