#!/usr/bin/env bash
# Usage: debian.sh PACKAGE EMPTY_DIRECTORY, in new network and mount namespaces. `.ci/release` runs this.
# Installs, runs, upgrades and purges the package in a temporary overlay of the host's root.
set -euo pipefail

if (($# == 2)); then
    mount -t tmpfs none "$2"
    mkdir "$2"/{upper,work,root}
    mount -t overlay none -o "lowerdir=/,upperdir=$2/upper,workdir=$2/work" "$2/root"
    mount --rbind /dev "$2/root/dev"
    mount --rbind /proc "$2/root/proc"
    mount -t tmpfs none "$2/root/run"
    cp "$1" "$2/root/run/lockstep.deb"
    cp "$0" "$2/root/run/test.sh"
    ip link set lo up
    exec chroot "$2/root" env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin bash /run/test.sh
fi

trap 'echo "failed: $BASH_COMMAND"' ERR
# Minimal images exclude man pages.
install=(dpkg --path-include '/usr/share/*' --install /run/lockstep.deb)
"${install[@]}"
[[ -z $(systemd-analyze verify lockstep.service 2>&1 | tee /dev/stderr) ]]
[[ $(man lockstep-members-replace) == *--wait* ]]
bash -c 'source /usr/share/bash-completion/completions/lockstep && complete -p lockstep'

# Follow the default configuration's instructions, but start the unit's command without systemd.
sed -i '/^\[cluster\]/a segment_mib = 4' /etc/lockstep.toml
read -ra command < <(sed -n 's/^ExecStart=//p' /lib/systemd/system/lockstep.service)
setpriv --reuid lockstep --regid lockstep --clear-groups timeout 120 "${command[@]}" 2> /run/node.log &
trap 'kill $! 2> /dev/null || true' EXIT
bash -c "$(sed -n 's/^# *\(lockstep init.*\)/\1/p' /etc/lockstep.toml)"
lockstep lock /ls/demo/job --timeout 1m -- true
kill $!
wait $!

echo '# edited' >> /etc/lockstep.toml
"${install[@]}"
grep -q '# edited' /etc/lockstep.toml
dpkg --purge lockstep
[[ ! -e /usr/bin/lockstep && ! -e /etc/lockstep.toml && -n $(ls /var/lib/lockstep) ]]
