#!/bin/sh
# Installs ray_sched and deploy/app-requirements.txt. The cluster files run this on every machine.
#
# Each change gets a new environment in ~/.ray-sched-venvs, and the symlink ~/venv points to it once it is checked.
# A running node keeps its environment until it restarts.
# On a running head, workers.py does the same on all workers, in two steps:
#   install.sh build     builds and checks the environment
#   install.sh switch    also moves the symlink, unless that would stop the node
set -eu
cd "$(dirname "$0")/.."
step=${1:-all}
link=~/venv
environments=~/.ray-sched-venvs

install() { "$new/bin/python" -I -m pip --quiet --disable-pip-version-check install "$@"; }
# Ray has no build for Python 3.15.
system_python() { python3 -c 'import sys; print("python3" if sys.version_info < (3, 15) else "python3.14")'; }
find_built() { grep -lsxF "$wanted" "$environments"/*/installed | sed 's|/installed$||;q'; }

remove_unused() {
    running=$(cat /proc/[0-9]*/cmdline 2>/dev/null | tr '\0' ' ')
    for each in "$environments"/*; do
        case "$current/ $running" in
            *"$each/"*) ;;
            *) rm -rf "$each" ;;
        esac
    done
}

# Hard links need no download and no space. pip and sed replace files, so the running environment does not change.
copy_current() {
    cp -al "$current/." "$new" 2>/dev/null || cp -a --remove-destination "$current/." "$new"
    rm -f "$new/installed" "$new/pins.txt"
    grep -rlIZF "$current" "$new/bin" | xargs -0r sed -i "s|$current|$new|g"
}

build() {
    new=$(mktemp -d "$environments/XXXXXX")
    trap 'rm -rf "$new"; echo "The installation has failed on $(uname -n). Its node is unchanged." >&2' EXIT
    echo "Installing the packages into $new ..."
    if "$current/bin/python" -I -c 'import pip' 2>/dev/null; then copy_current; else "$(system_python)" -m venv "$new"; fi
    install --require-hashes -r requirements/cluster.txt
    sed -n 's/^\([a-z].*\) \\$/\1/p' requirements/cluster.txt >"$new/pins.txt"
    install --constraint "$new/pins.txt" -r deploy/app-requirements.txt || {
        echo "deploy/app-requirements.txt must install with the versions in requirements/cluster.txt." >&2
        exit 1
    }
    rm -rf build  # setuptools would add the modules of the last build
    install --no-deps --no-build-isolation .
    "$new/bin/python" -I -c 'import ray.scripts.scripts, ray_sched.executor.executor_server, ray_sched.web.server'
    sync --file-system "$new"
    echo "$wanted" >"$new/installed"
    trap - EXIT
}

line=". $PWD/deploy/shell.sh"
grep -qsxF "$line" ~/.bashrc || echo "$line" >>~/.bashrc

wanted=$(find pyproject.toml requirements/cluster.txt deploy/app-requirements.txt ray_sched -type f ! -name '*.pyc' -print0 |
    LC_ALL=C sort -z | xargs -0 sha256sum | sha256sum)
! grep -qsxF "$wanted" "$link/installed" || exit 0

current=$(readlink "$link" || echo "$link")
mkdir -p "$environments"
(
    flock 9
    if [ -z "$(find_built)" ]; then
        remove_unused
        build
    fi
) 9>"$environments/.lock"
[ "$step" != build ] || exit 0

if [ "$step" = all ] && [ -f ~/ray_bootstrap_config.yaml ] && [ -f "$link/installed" ]; then
    "$link/bin/python" -I deploy/workers.py
fi

if [ -d "$link" ] && [ ! -L "$link" ]; then  # version 0.5 runs from this folder
    [ "$step" = all ] || exit 0
    [ ! -x "$link/bin/ray-sched" ] || "$link/bin/ray-sched" node stop
    rm -f "$link/installed"
    mv -T "$link" "$(mktemp -d "$environments/XXXXXX")"
fi
ln -sfn "$(find_built)" "$link"
