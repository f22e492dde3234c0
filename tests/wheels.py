"""Small packages that pip installs from a folder, or from an index on loopback."""

from __future__ import annotations

import base64
import hashlib
import threading
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path


def write_wheel(folder: Path, name: str, version: str, *requires: str, code: str = "") -> Path:
    """Write a wheel, and return its path. Its module has the constant VERSION, which its command prints."""
    needs = "".join(f"Requires-Dist: {each}\n" for each in requires)
    info = f"{name}-{version}.dist-info"
    files = {
        f"{name}.py": f"VERSION = {version!r}\ndef main(): print(VERSION)\n{code}",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{needs}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
    }
    path = folder / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for file, text in files.items():
            wheel.writestr(file, text)
        wheel.writestr(f"{info}/RECORD", "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"]))
    return path


def write_source(folder: Path, name: str, version: str, tool: str = "") -> None:
    """Write a source package. With the requirement `tool`, its module's TOOL is that tool's version."""
    backend = f"""
import pathlib, wheels, {tool.partition("=")[0] or "sys"} as tool
def build_wheel(folder, config_settings=None, metadata_directory=None):
    code = f"TOOL = {{getattr(tool, 'VERSION', None)!r}}"
    return wheels.write_wheel(pathlib.Path(folder), {name!r}, {version!r}, code=code).name
"""
    folder.mkdir(exist_ok=True)
    (folder / "wheels.py").write_text(Path(__file__).read_text())
    (folder / "backend.py").write_text(backend)
    (folder / "pyproject.toml").write_text(
        f"[build-system]\nrequires = {[tool] if tool else []}\n"
        "build-backend = 'backend'\nbackend-path = ['.']"
    )


def hash_option(wheel: Path) -> str:
    return f"--hash=sha256:{_sha256(wheel)}"


def _sha256(wheel: Path) -> str:
    return hashlib.sha256(wheel.read_bytes()).hexdigest()


class PackageIndex(ThreadingHTTPServer):
    def __init__(self, *wheels: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.wheels = {wheel.name: wheel for wheel in wheels}
        self.requests: list[str] = []
        """The `USER:PASSWORD` of each request, or ""."""
        self.is_answering = threading.Event()
        self.is_answering.set()

    def url(self, credentials: str = "") -> str:
        return f"http://{credentials}127.0.0.1:{self.server_port}/simple"


class _Handler(BaseHTTPRequestHandler):
    server: PackageIndex

    def do_GET(self) -> None:
        self.server.requests.append(base64.b64decode(self.headers.get("Authorization", "")[6:]).decode())
        self.server.is_answering.wait()
        name, wheels = self.path.strip("/").rpartition("/")[2], self.server.wheels
        links = [
            f'<a href="/{file}#sha256={_sha256(wheel)}">{file}</a>'
            for file, wheel in wheels.items()
            if file.startswith(name.replace("-", "_") + "-")
        ]
        body = wheels[name].read_bytes() if name in wheels else "".join(links).encode()
        self.send_response(404 if name.endswith(".whl") and name not in wheels else 200)
        self.send_header("Content-Type", "application/zip" if name in wheels else "text/html")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_HEAD(self) -> None:
        """uv downloads the whole wheel if the response offers no ranges."""
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


@contextmanager
def package_index(*wheels: Path) -> Iterator[PackageIndex]:
    with PackageIndex(*wheels) as index:
        threading.Thread(target=index.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield index
        finally:
            index.is_answering.set()
            index.shutdown()
