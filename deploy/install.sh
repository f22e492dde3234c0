#!/bin/sh
# Installs ray_sched and deploy/app-requirements.txt into ~/venv. The cluster files run this on every machine.
# Packages never change while calls are running: if anything must be installed, the node is drained first.
set -eu
cd "$(dirname "$0")/.."
venv=~/venv
pip="$venv/bin/pip --quiet --disable-pip-version-check"

line=". $PWD/deploy/shell.sh"
grep -qsxF "$line" ~/.bashrc || echo "$line" >>~/.bashrc

wanted=$(find pyproject.toml requirements/cluster.txt deploy/app-requirements.txt ray_sched -type f ! -name '*.pyc' -print0 |
    LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
if [ -f "$venv/installed" ]; then
    [ "$(cat "$venv/installed")" != "$wanted" ] || exit 0
    # A package that cannot be found must not stop the node.
    if $pip install --help | grep -q -- --dry-run; then
        $pip install --dry-run --require-hashes -r requirements/cluster.txt
        $pip install --dry-run -r deploy/app-requirements.txt
    fi
    "$venv/bin/ray-sched" node stop
    rm "$venv/installed"
fi

echo "Installing the packages into $venv ..."
[ -x "$venv/bin/pip" ] || python3 -m venv "$venv"
$pip install --require-hashes -r requirements/cluster.txt
$pip install -r deploy/app-requirements.txt
rm -rf build  # setuptools would add the modules of the last build
$pip install --no-deps --no-build-isolation .
sync --file-system "$venv"
echo "$wanted" >"$venv/installed"
