# ~/.bashrc reads this on every machine of a cluster: see install.sh.
export PATH=~/venv/bin:$PATH RAY_AUTH_MODE=token

# `ray down` runs `ray stop` on the head. That would interrupt running jobs, and systemd would start Ray again.
ray() {
    if [ "$*" = stop ]; then ray-sched node stop; else command ray "$@"; fi
}
