"""Damages the repository of a database in seeded ways.

Each round has a new repository. Afterwards, either the newest backup restores exactly, or the damage is reported and
a later backup restores exactly. A restore that succeeds with other bytes fails the test at once.
"""

import argparse
import hashlib
import itertools
import json
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass

from backups import back_up
from bucket import Bucket, served_bucket
from databases import PLAIN_CLASS, POSTGRES, Database
from harness.checks import CheckFailed, require, step, wait_until
from harness.cluster import Cluster

HOST = 2
CHECK = """
rm -f /data/pg/postmaster.pid
postgres -D /data/pg -k /tmp &
until pg_isready; do sleep 1; done
pg_amcheck --heapallindexed postgres
"""

TARGETS = ["an old pack", "a new pack", "a pack of directories", "an index", "the snapshot"]
WAYS = ["deleted", "shortened", "emptied", "changed"]
# Each condition of the PVC, and the alert that it raises when it is false.
ALERTS = {"RestoreTested": "VolumeRestoreTestFailing", "BackupsPresent": "VolumeBackupsMissing"}


def succeeds(action: Callable[[], object]) -> bool:
    try:
        action()
    except CheckFailed as error:
        print(f"    {str(error).splitlines()[-1][:300]}")
        return False
    return True


def digests(database: Database, claim: str) -> dict[str, str]:
    """The checksum of each file of a PVC, and its directories, as its node has them."""
    source = database.get("pv", database.get("pvc", claim)["spec"]["volumeName"])["spec"]["csi"]
    root = database.cluster.directory / "hosts" / source["volumeAttributes"]["node"] / "data/storage"
    root /= source["volumeHandle"]
    return {
        str(path.relative_to(root)): hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else ""
        for path in root.rglob("*")
    }


@dataclass
class Round:
    database: Database
    bucket: Bucket
    prefix: str
    chance: random.Random

    def objects(self, folder: str) -> list[str]:
        return self.bucket.paths(f"{self.prefix}/volumes/{folder}/")

    def fill(self, target: str) -> tuple[str, str]:
        """Makes two backups, and stops the database before the second. Returns its ID and the object to damage."""
        database = self.database
        database.cluster.clusterd(1, "backup", "enable", self.bucket.url(self.prefix), "--relocate", "--file=-")
        back_up(database, set())
        database.ctl("volume", "acknowledge", database.name)
        require("passed the pod's check" in database.ctl("volume", "verify", database.name), "no check has run")
        old = self.objects("data")

        database.execute("pgbench", "--no-vacuum", "--transactions=200")
        database.kubectl("scale", "statefulset", database.name, "--replicas=0")
        wait_until("PostgreSQL has stopped", lambda: not database.get("pods", "-l", "app")["items"])
        newest = back_up(database, set()).id
        require(not self.complaints(), f"there are complaints before any damage: {self.complaints()}")

        new = [path for path in self.objects("data") if path not in old]
        snapshot = next(path for path in self.objects("snapshots") if f"/{newest}" in path)
        choices = [old[-1], new[-1], new[0], self.chance.choice(self.objects("index")), snapshot]
        return newest, choices[TARGETS.index(target)]

    def damage(self, path: str, way: str) -> None:
        data = bytearray(self.bucket.request("GET", path))
        offset = int(self.chance.uniform(0.05, 0.95) * len(data))
        if way == "deleted":
            self.bucket.request("DELETE", path)
        elif way == "changed":
            data[offset] ^= 1
            self.bucket.request("PUT", path, bytes(data))
        else:
            self.bucket.request("PUT", path, bytes(data[: offset if way == "shortened" else 0]))

    def restores(self, backup: str) -> bool:
        """Whether a backup can be restored, also by a restore test, which has no cache to hide the damage."""
        database = self.database
        copy = f"copy-{backup}"
        is_restored = succeeds(
            lambda: database.ctl("volume", "restore", database.name, "--backup", backup, "--to", copy)
        )

        # This is no CheckFailed, which a caller might take as a reason to try again.
        if is_restored and digests(database, copy) != digests(database, database.name):
            raise SystemExit(f"FAILED: the restore of {backup} has succeeded with other bytes")

        database.kubectl("delete", "--ignore-not-found", "--wait=false", "pvc", copy)
        return succeeds(lambda: database.ctl("volume", "verify", database.name)) and is_restored

    def complaints(self) -> list[str]:
        conditions = self.database.get("pvc", self.database.name)["status"].get("conditions", [])
        return [condition["type"] for condition in conditions if condition["status"] == "False"]

    def has_alert(self) -> bool:
        firing = self.database.ctl("alerts")
        return any(ALERTS[name] in firing for name in self.complaints() if name in ALERTS)

    def next_backup_restores(self) -> bool:
        self.database.kubectl("delete", "--ignore-not-found", "volumeoperation", self.database.name)
        return succeeds(lambda: require(self.restores(back_up(self.database, set()).id), "it does not restore"))

    def run(self, target: str, way: str) -> str:
        newest, path = self.fill(target)
        self.damage(path, way)
        if self.restores(newest):
            return "the newest backup still restores"

        if target == "an index":
            # The failed restore has made the leader rebuild the index, and no data was lost.
            wait_until("the newest backup restores", lambda: self.restores(newest), seconds=300)
            return "the newest backup restores once the index has been rebuilt"

        wait_until("an alert fires", self.has_alert, seconds=300)
        if self.next_backup_restores():
            return "reported, and the next backup restores"

        # clusterd deletes nothing in a damaged repository, so that is left to the operator.
        if way != "deleted":
            self.bucket.request("DELETE", path)
        wait_until("a later backup restores", self.next_backup_restores, seconds=300)
        return "reported, and a later backup restores once the damaged object is gone"


def test_damage(cluster: Cluster, options: argparse.Namespace) -> None:
    database = Database(cluster, "postgres", POSTGRES)
    database.install(HOST, PLAIN_CLASS)
    annotations = {"backup.clusterd.io/restore-check": CHECK}
    patch = {"spec": {"template": {"metadata": {"annotations": annotations}}}}
    database.kubectl("patch", "statefulset", database.name, "-p", json.dumps(patch))

    chance = random.Random(options.seed)
    cases = list(itertools.product(TARGETS, WAYS))
    chance.shuffle(cases)

    results = Counter[str]()
    with served_bucket(cluster) as bucket:
        for number, (target, way) in enumerate(cases[: options.damages], 1):
            if number < options.first_damage:
                continue
            database.kubectl("scale", "statefulset", database.name, "--replicas=1")
            database.ctl("rollout", "status", f"statefulset/{database.name}")

            result = Round(database, bucket, f"round-{number}", chance).run(target, way)
            step(f"Round {number}: {target} was {way}; {result}")
            results[result] += 1

    for result, count in results.most_common():
        print(f"damage: {count} times, {result}")
