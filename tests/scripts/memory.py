"""In a guest with little memory, and there in a cgroup, fsx runs on two mounts while another
process repeatedly takes the memory of their data caches. See guests/inside/take_memory.py.

    memory.py [stable | trixie | backports]

The argument selects the kernel. $OUTRIDER and $FSX are the programs, and $GUEST_IMAGE is the
directory for the guest's root file system and kernels.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

from virtual_machine import GUESTS, Image, with_programs

MEMORY_MIB, TIMEOUT_S = 896, 900
INIT = """#!/bin/busybox sh
/bin/busybox --install -s /bin
mount -t devtmpfs none /dev
for module in /modules/*; do insmod $module; done
mount -t ext4 -o ro /dev/vda /new
for each in devtmpfs:dev proc:proc sysfs:sys cgroup2:sys/fs/cgroup tmpfs:run tmpfs:tmp; do
    mount -t ${each%:*} none /new/${each#*:}
done
mkdir /new/dev/shm
mv /outrider /fsx /take_memory.py /new/run
echo 00112233445566778899aabbccddeeff > /new/run/machine-id
mount --bind /new/run/machine-id /new/etc/machine-id
ip link set lo up
export PATH=/run:/sbin:/bin
chroot /new sh -c 'modprobe -a fuse loop; python3 -u /run/take_memory.py'
dmesg | sed -n '/invoked oom-killer/,/Killed process/p'
# This waits until the console has sent all output.
stty onlcr
reboot -f
"""


def main(kernel_name: str = "trixie") -> None:
    """Boots the guest, and shows its console."""
    image = Image(Path(os.environ["GUEST_IMAGE"]).resolve())
    image.build()
    kernel, initrd = image.kernel(kernel_name)
    added = {name: Path(os.environ[name.upper()]).read_bytes() for name in ("outrider", "fsx")}
    added["take_memory.py"] = (GUESTS / "inside/take_memory.py").read_bytes()
    words = f"""timeout --foreground {TIMEOUT_S} qemu-system-x86_64 -machine q35 -m {MEMORY_MIB}
        -accel tcg,thread=single -cpu Westmere -smp 2 -nodefaults -display none -no-reboot
        -serial stdio -initrd initrd -device virtio-rng-pci -device virtio-blk-pci,drive=root
        -drive id=disk,file=disk,format=raw,if=none,cache=unsafe
        -device virtio-blk-pci,drive=disk""".split()
    options = "console=ttyS0 quiet panic=-1 no_timer_check mitigations=off cryptomgr.notests"
    words += ["-kernel", str(kernel), "-append", f"{options} SEED={os.environ.get('SEED', 1)}"]
    words += ["-drive", f"id=root,file={image.disk},format=raw,if=none,readonly=on"]
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "initrd").write_bytes(with_programs(initrd, init=INIT.encode(), **added))
        with open(Path(directory, "disk"), "wb") as disk:
            disk.truncate(2 << 30)
        with subprocess.Popen(words, cwd=directory, stdin=subprocess.DEVNULL,
                              stdout=subprocess.PIPE, text=True, errors="replace") as qemu:
            has_passed = False
            for line in qemu.stdout or []:
                print(line, end="", flush=True)
                has_passed |= line == "passed\n"
    if not has_passed:
        sys.exit(f"the guest has failed, or has not finished within {TIMEOUT_S} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
