"""Damages the files of real daemons, and replaces replicas as an operator would."""

import json

from raftkv.storage.wal.format import SECTOR_BYTES
from tests.ports import free_port
from tests.system.cluster import Process

DAMAGES = ("flip", "zero", "truncate", "delete")


def damage(path, how, offset, bit=0):
    """Change the file in place, so that open descriptors and hard links see it. An empty file grows."""
    if how == "delete":
        path.unlink()
        return
    size = path.stat().st_size
    with path.open("r+b") as file:
        if how == "truncate":
            file.truncate(offset)
        elif how == "zero":
            start = file.seek(offset - offset % SECTOR_BYTES)
            file.write(bytes(min(SECTOR_BYTES, size - start) or SECTOR_BYTES))
        else:
            file.seek(offset)
            byte = file.read(1) or b"\0"
            file.seek(offset)
            file.write(bytes([byte[0] ^ 1 << bit]))


def flip_value(directory, pattern, value):
    """Flip a bit in the middle of `value`, in the file that contains it. Return that file."""
    needle = value[len(value) // 2 :][:32]
    path = next(path for path in directory.glob(pattern) if needle in path.read_bytes())
    damage(path, "flip", path.read_bytes().index(needle))
    return path


def start(*processes, extra=()):
    for process in processes:
        process.start(extra=extra)
    for process in processes:
        process.wait_ready()


def replace(cluster, old):
    """Replace a replica of group 1, dead or alive, with a new daemon at another address. Return that daemon."""
    group = cluster.groups[1]
    number, address = group.index(old), f"127.0.0.1:{free_port()}"
    new = group[number] = Process(f"{old.name}-new", old.arguments, address, cluster.folder)
    new.arguments += ["--listen", address, "--peers", ",".join(f"{at}={each.address}" for at, each in enumerate(group))]
    try:
        start(new)
        ran = cluster.ctl("replace", f"1/{number}", address)
        assert ran.code == 0, (ran, old.log())
    finally:
        old.kill()
    return new


def problems(cluster):
    """Run `verify`, and return the verdict of each replica that isn't ok."""
    ran = cluster.ctl("verify", "-o", "json")
    print(ran)
    found = {each["name"]: each["verdict"] for each in json.loads(ran.out)["replicas"] if each["verdict"] != "ok"}
    assert ran.code == (5 if found else 0)
    return found
