"""Runs scenarios against the real control plane of Kubernetes. `.ci/check-operator` calls this.

It needs kube-apiserver, kube-controller-manager, kubectl, helm, openssl and ip. Everything runs in
namespaces of its own, so it reaches no network, and no process outlives it.
"""

import argparse
import json
import os
import shutil
import signal
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path

from control_plane import ControlPlane, kubectl, run
from kubelet import Image, Kubelet, Network
from scenarios import CURRENT, NEXT, OLD, SCENARIOS, old_deploy_file
from stage import ROOT, Stage

UNSHARE = "unshare --map-root-user --net --mount --pid --mount-proc --kill-child"


def main():
    scenarios = {scenario.__name__: scenario for scenario in SCENARIOS}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--operator", type=existing, required=True)
    parser.add_argument("--programs", type=existing, required=True, help="has kv-daemon and kv")
    parser.add_argument("--old-daemon", type=existing, help="the kv-daemon of the last release")
    parser.add_argument("names", nargs="+", choices=[*scenarios, "all"])
    flags = parser.parse_args()
    if os.getpid() != 1:
        os.execvp("unshare", [*UNSHARE.split(), sys.executable, "-u", *sys.argv])
    # The first process of a namespace gets only the signals that it handles.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))

    directory = tempfile.mkdtemp(prefix="kv-scenarios.")
    os.chdir(directory)
    Path("logs").mkdir()
    path = f"{flags.programs}:{os.environ['PATH']}"
    os.environ.clear()
    os.environ["PATH"] = path
    threading.excepthook = stop_on_crash
    network = Network()
    api = ControlPlane(flags.programs / "kv-daemon")
    kubelet = Kubelet(api, network, images(flags))
    create_storage_classes()

    for name in scenarios if "all" in flags.names else flags.names:
        started_at = time.monotonic()
        stage = Stage(api, kubelet, "default" if name == "docs" else name.replace("_", "-"))
        try:
            scenarios[name](stage)
            summary = stage.finish()
        except Exception:
            print(*stage.operator_log().splitlines()[-30:], sep="\n")
            print(f"FAILED: {name}; the logs are in {directory}/logs")
            raise
        stage.clear()
        print(f"ok: {name} in {time.monotonic() - started_at:.0f} s ({summary})")
    run("umount", "--lazy", "store")
    shutil.rmtree(directory, ignore_errors=True)


def existing(path):
    if not os.path.exists(path):
        raise argparse.ArgumentTypeError(f"{path} does not exist")
    return Path(path).absolute()


def images(flags):
    dockerfile = ROOT / "kv-daemon/deploy/Dockerfile"
    current = Image(dockerfile, [flags.programs / "kv-daemon", flags.programs / "kv"])
    old_dockerfile = Path("old.Dockerfile")
    if flags.old_daemon:
        old_dockerfile.write_text(old_deploy_file("Dockerfile"))
    return {
        "kv-operator:0.8.0": Image(ROOT / "kv-daemon/operator/Dockerfile", [flags.operator]),
        CURRENT: current,
        NEXT: current,
        OLD: flags.old_daemon and Image(old_dockerfile, [flags.old_daemon]),
    }


def create_storage_classes():
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    kind = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "provisioner": "test"}
    for fields in [
        {"metadata": {"name": "growing", "annotations": default}, "allowVolumeExpansion": True},
        {"metadata": {"name": "fixed"}},
    ]:
        kubectl("create", "-f", "-", stdin=json.dumps(kind | fields))


def stop_on_crash(crash):
    """Without one of its threads, a scenario would hang or would check less."""
    traceback.print_exception(crash.exc_value)
    os._exit(1)


if __name__ == "__main__":
    main()
