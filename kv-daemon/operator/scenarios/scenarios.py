"""The scenarios. Each gets a namespace of its own, and `stage.py` says what all of them check."""

import json
import os
import re
import shlex
import subprocess
from pathlib import Path

from control_plane import CommandError, kubectl, run, wait_until
from kubelet import claim_directory
from stage import ROOT

OLD, CURRENT, NEXT = "kv-daemon:0.7.0", "kv-daemon:0.8.0", "kv-daemon:next"
MISSING = "kv-daemon:missing"
ALL = {"kv-0", "kv-1", "kv-2"}


def resize(stage):
    """From 1 to 3 to 5 to 3 members, and the leader is among those that leave."""
    stage.create(replicas=1)
    for replicas in [3, 5]:
        kubectl("scale", "kvcluster/kv", f"--replicas={replicas}")
        stage.settle()
    lead(stage, "kv-4")
    kubectl("scale", "kvcluster/kv", "--replicas=3")
    stage.settle()
    assert {pod.name for pod in stage.stopped} == {"kv-3", "kv-4"}
    assert not stage.refusals, stage.refusals


def update(stage):
    """An update while one pod is down, and another while one is being evicted."""
    stage.create()
    stage.crash("kv-0")
    stage.change(image=NEXT)
    wait_until("kv-0 is replaced", lambda: stage.intact(NEXT) == {"kv-0"})
    stage.expect("waiting for kv-0: CrashLoopBackOff")
    assert stage.intact(CURRENT) == {"kv-1", "kv-2"}
    stage.await_write()
    stage.kubelet.down.clear()
    stage.settle()
    # The first eviction is that of the founder.
    assert stage.evicted()[1:]

    stage.kubelet.lingering.add("kv-1")
    eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "kv-1"}}
    path = f"/api/v1/namespaces/{stage.namespace}/pods/kv-1/eviction"
    wait_until("kv-1 is evicted", lambda: stage.api.request("POST", path, eviction))
    stage.change(image=CURRENT)
    stage.expect("waiting for kv-1, which is terminating")
    assert stage.intact(NEXT) == {"kv-0", "kv-2"}
    stage.kubelet.lingering.clear()
    stage.settle()


def refusals(stage):
    """A spec that cannot work is refused, or gets a condition, and the pod stays as it is."""
    stage.create(replicas=1, storage={"size": "2Gi", "className": "fixed"})
    before = stage.uids()
    for spec, words in [
        ({"replicas": 0}, "greater than or equal to 1"),
        ({"replicas": 2}, "two replicas"),
        ({"image": ""}, "spec.image"),
        ({"storage": {"size": "2047Mi"}}, "cannot shrink"),
        ({"storage": {"size": "much"}}, "spec.storage.size"),
        ({"storage": {"className": "other"}}, "className cannot change"),
        ({"insecure": False}, "insecure: true"),
        ({"insecure": False, "tlsSecret": "tls"}, "insecure: true"),
        ({"tlsSecret": "tls"}, "TLS cannot be turned on"),
        ({"tokensSecret": "tokens"}, "needs tlsSecret"),
        ({"encryptionSecret": "key"}, "encryptionSecret cannot change"),
        ({"restore": {"claim": "a", "file": "b"}}, "only a new cluster"),
        ({"env": {"KV_PEERS": "a:1"}}, "the operator sets"),
    ]:
        refused(words, stage.change, **spec)
    refused("two replicas", kubectl, "scale", "kvcluster/kv", "--replicas=2")

    stage.change(storage={"size": "3Gi"})
    stage.expect("must support resize")
    stage.change(storage={"size": "2Gi"}, resources={"limits": {"memory": "much"}})
    stage.expect("quantities must match")
    stage.change(resources=None, backups={"schedule": "often", "claim": "backups", "keep": 1})
    stage.expect("spec.schedule", "BackedUp")
    stage.change(backups=None, paused=True, image=NEXT)
    stage.expect("paused")
    assert stage.status()["observedGeneration"] == stage.resource()["metadata"]["generation"]
    stage.change(paused=False, image=CURRENT)
    stage.settle()
    assert stage.uids() == before

    stage.name = "a.b"
    refused("the name must", stage.apply, stage.manifest())
    stage.name = "unseen"
    unseen = kubectl(
        "create", "--dry-run=server", "-ojson", "-f-", stdin=json.dumps(stage.manifest())
    )
    assert json.loads(unseen)["status"]["observedGeneration"] == -1
    stage.name = "secure"
    stage.apply(stage.manifest(tlsSecret="absent"))
    stage.expect("create the secret absent with the keys ca.crt, tls.crt, tls.key")
    stage.name = "kv"


def bad_image(stage):
    """An image that does not start, a setting that the node refuses, and back from both."""
    stage.create()
    stage.change(image=MISSING)
    stage.expect("ImagePullBackOff")
    survivors = {name: stage.uids()[name] for name in stage.intact(CURRENT)}
    assert len(survivors) == 2
    stage.await_write()
    stage.change(image=CURRENT)
    stage.settle()
    assert survivors.items() <= stage.uids().items()

    before = stage.uids()
    stage.change(env={"KV_QUOTA": "plenty"})
    stage.expect("CrashLoopBackOff, exit code 2: ")
    stage.await_write()
    stage.change(env=None)
    stage.settle()
    assert len(before.items() & stage.uids().items()) == 2


def deleted_claim(stage):
    """One claim is deleted with its pod. Then all are deleted, and are replaced one by one."""
    stage.create()
    for names in [["data-kv-0"], [f"data-{name}" for name in ALL]]:
        before = stage.uids("persistentvolumeclaims")
        kubectl("delete", "pvc", *names, "--wait=false")
        if len(names) == 1:
            kubectl("delete", "pod", "kv-0", "--wait=false", "--ignore-not-found")

        def are_replaced(before=before, names=names):
            now = stage.uids("persistentvolumeclaims")
            return all(now.get(name) not in (None, before[name]) for name in names)

        wait_until("the claims are replaced", are_replaced)
        stage.outdate_status()
        stage.settle()


def dead_machine(stage):
    """A pod stays terminating, and the commands in the status free it."""
    stage.create()
    stage.kubelet.lingering.add("kv-1")
    kubectl("delete", "pod", "kv-1", "--wait=false", "--grace-period=1")
    stage.expect("kv-1 does not terminate")
    commands = re.findall("kubectl ([^,]*)", stage.status()["message"])
    assert len(commands) == 2, commands
    old_pod = stage.uids()["kv-1"]
    kubectl(*commands[0].split(), "--wait=false")
    # The new pod cannot be scheduled while its volume is on the dead machine.
    wait_until("a new pod exists", lambda: stage.uids().get("kv-1", old_pod) != old_pod)
    kubectl(*commands[1].split())
    stage.kubelet.lingering.clear()
    stage.outdate_status()
    stage.settle()


def lost_volumes(stage):
    """The data outlives the resource. When all volumes are lost, no empty cluster forms."""
    stage.create()
    cluster_id = stage.status()["clusterId"]
    stage.stop_writing()
    stage.unwatch()
    kubectl("delete", "kvcluster", "kv", "--cascade=foreground")
    wait_until("the pods are gone", lambda: not stage.uids())
    stage.apply(stage.manifest())
    stage.settle()
    assert stage.status()["clusterId"] == cluster_id
    stage.check_keys(stage.acknowledged)

    for name in ALL:
        stage.crash(name)
    kubectl("delete", "pvc", "--all", "--wait=false")
    kubectl("delete", "pods", *ALL, "--wait=false")
    kubectl("delete", "configmap", "kv-start")
    stage.kubelet.down.clear()
    stage.expect("there is no cluster to join yet")
    assert not any(stage.health(node).get("cluster") for node in stage.nodes())
    assert stage.status()["clusterId"] == cluster_id


def recovery(stage):
    """Only kv-4 is left, and the commands of docs/kubernetes.md make a cluster from it."""
    stage.create(replicas=5)
    stage.stop_writing()
    survivor = next(node for node in stage.nodes() if node.name == "kv-4")
    wait_until("kv-4 has all", lambda: stage.ask(survivor, "/readyz?sync")[0] == 200)
    stage.unwatch()
    # The stand-in for the kubelet serves no logs.
    block = "".join(commands_in_docs("recovery")).replace("kubectl logs recover", "")
    others = " ".join(f"data-kv-{ordinal}" for ordinal in range(4))
    block = block.replace("data-kv-0 data-kv-2", others).replace(
        "Name: data-kv-1", "Name: data-kv-4"
    )
    run("bash", "-euc", block)
    stage.apply(stage.manifest(replicas=5))
    stage.settle()
    stage.check_keys(stage.acknowledged)


def less_room(stage):
    """A quota that does not hold the data stops the update at its first pod."""
    stage.create()
    for number in range(2500):
        path, node = f"/kv/filler/{number}", stage.nodes()[0]
        wait_until("it is written", lambda it=(node, path): stage.ask(*it, "PUT", "x" * 900)[0])
    before = stage.uids()
    stage.change(env={"KV_QUOTA": "2MiB"})
    stage.expect("but its quota is 2 MiB", "Stalled", "True")
    wait_until(
        "the node's problem is listed", lambda: ": quota: " in str(stage.status()["problems"])
    )
    stage.await_write()
    stage.change(env=None)
    stage.settle()
    assert len(before.items() & stage.uids().items()) == 2


def upgrade(stage):
    """From the last release. The level rises only when the spec asks for it."""
    stage.create(image=OLD)
    stage.cuts_eviction = True
    stage.change(image=CURRENT)
    stage.settle()
    stage.expect("spec.finishUpgradeTo", status="True")
    assert stage.status()["level"] == 10
    stage.change(finishUpgradeTo=CURRENT)
    wait_until("the level has risen", lambda: stage.status()["level"] > 10)
    stage.settle()


def backup(stage):
    """Backups of a cluster with TLS, tokens and encryption, and a new cluster from the newest."""
    hosts = [f"*.{name}-nodes.{stage.namespace}.svc" for name in ["kv", "copy"]]
    run("kv", "dev", "certs", "backup-certs", *hosts)
    token = run("sh", "-c", "cd backup-certs && kv token new operator --role admin")
    Path("backup-certs/token").write_text(token)
    Path("backup-certs/key").write_bytes(os.urandom(32))
    for name, sources in {
        "tls": ["tls.crt=node.pem", "tls.key=node-key.pem", "ca.crt=ca.pem"],
        "tokens": ["tokens=tokens", "operator-token=token"],
        "disk": ["key=key"],
    }.items():
        flags = [f"--from-file={it.replace('=', '=backup-certs/')}" for it in sources]
        kubectl("create", "secret", "generic", name, *flags)
    stage.use_credentials("backup-certs/ca.pem", token)
    secrets = {"tlsSecret": "tls", "tokensSecret": "tokens", "encryptionSecret": "disk"}
    create_backup_claim(stage)
    stage.create(**secrets, backups={"schedule": "* * * * *", "claim": "backups", "keep": 2})
    stage.expect("backups.plain: true", "BackedUp")
    stage.change(backups={"plain": True})
    stage.expect("is complete", "BackedUp", "True")

    # Two more by hand, so that the first is replaced.
    stage.change(backups={"schedule": "0 0 29 2 *"})
    stage.settle()
    for job in ["second", "third"]:
        saved, last = list(stage.acknowledged), stage.status()["lastBackup"]
        kubectl("create", "job", job, "--from=cronjob/kv-backup")
        kubectl("wait", f"job/{job}", "--for=condition=Complete", "--timeout=10m")
        wait_until("the status has it", lambda last=last: stage.status()["lastBackup"] != last)
    claim = json.loads(kubectl("get", "pvc", "backups", "-o", "json"))
    assert len(list(claim_directory(claim).glob("*.backup"))) == 2

    # A directory in the place of the next file makes a job fail.
    oldest = min(claim_directory(claim).glob("*.backup"), key=os.path.getmtime)
    oldest.unlink()
    oldest.mkdir()
    kubectl("create", "job", "fourth", "--from=cronjob/kv-backup")
    stage.expect("see kubectl logs job/fourth", "BackedUp")
    stage.stop_writing()

    restore = {"claim": "backups", "file": stage.status()["lastBackup"]["file"]}
    stage.name = "copy"
    stage.apply(stage.manifest(**secrets, restore=restore | {"file": "misspelled"}))
    stage.expect("waiting for copy-0: CrashLoopBackOff")
    stage.change(restore=restore)
    stage.settle()
    stage.check_keys(saved)
    assert '"backups"' not in json.dumps(stage.objects("pods"))


def sharded_restore(stage):
    """Both clusters of a store are lost, restored under other names, and attached by one command."""
    create_backup_claim(stage)
    stage.create(backups={"schedule": "0 0 29 2 *", "claim": "backups", "keep": 2})
    stage.stop_writing()
    stage.unwatch()

    def urls():
        return [f"http://{it.host}:8001" for it in stage.nodes()]

    kv = ["kv", "--server", ",".join(urls())]
    stage.name = "more"
    stage.apply(stage.manifest())
    stage.settle()
    run(*kv, "carp", "add", "more", *[f"--url={it}" for it in urls()])
    stage.name = "kv"
    stage.start_writing()
    wait_until("there are keys for both clusters", lambda: len(stage.acknowledged) > 40)
    stage.stop_writing()
    kubectl("create", "job", "set", "--from=cronjob/kv-backup")
    manifest = wait_until("the status has it", lambda: stage.status().get("lastBackup"))["file"]
    kubectl("delete", "kvclusters", "--all", "--cascade=foreground")

    restored = {}
    for member in ["cluster-1", "more"]:
        stage.name = f"new-{member}"
        stage.apply(stage.manifest(restore={"claim": "backups", "file": f"{manifest}.{member}"}))
        stage.expect("up to date", status="True")
        stage.expect("", "Ready")
        for node in stage.nodes():
            status, text = stage.ask(node, "/kv/1")
            assert status == 503 and "kv carp attach" in text, (status, text)
        restored[member] = ",".join(urls())

    clusters = [f"{member}={it}" for member, it in restored.items()]
    run("kv", "--server", restored["more"], "carp", "attach", *clusters)
    for member in restored:
        stage.name = f"new-{member}"
        stage.expect("", "Ready", "True")
        stage.settle()
        stage.check_keys(stage.acknowledged)


def larger_volume(stage):
    """The volumes grow without a restart, and a later member gets the new size."""
    tolerations = [{"key": "storage", "operator": "Exists"}]
    stage.create(scheduling={"affinity": {}, "tolerations": tolerations})
    pod = stage.objects("pods")["kv-0"]["spec"]
    assert not pod.get("affinity") and tolerations[0] in pod["tolerations"], pod
    before = stage.uids()
    stage.change(storage={"size": "2Gi"})
    stage.settle()
    assert (stage.uids(), stage.status()["volumeSize"]) == (before, "2Gi")
    stage.change(replicas=4)
    stage.settle()
    for claim in stage.objects("persistentvolumeclaims").values():
        assert claim["spec"]["resources"]["requests"] == {"storage": "2Gi"}


def change_of_mind(stage):
    """A member that was just removed is wanted again. Then down to one, which is updated."""
    stage.create()
    lead(stage, "kv-0")
    stage.change(paused=True)
    stage.expect("paused")
    leader = next(node for node in stage.nodes() if node.name == "kv-0")
    wait_until(
        "kv-2 is removed", lambda: stage.ask(leader, "/cluster/nodes/kv-2", "DELETE")[0] == 204
    )
    stage.change(paused=False)
    stage.settle()
    stage.change(replicas=1)
    stage.settle()
    stage.change(image=NEXT)
    stage.settle()


def docs(stage):
    """The commands of docs/kubernetes.md, as they stand there."""
    blocks = commands_in_docs("docs")
    assert len(blocks) == 4
    Path("docs").mkdir()
    Path("docs/kv-daemon").symlink_to(ROOT / "kv-daemon")
    stage.operator_namespace = "kv-system"
    for block in blocks[:2]:
        run("bash", "-euc", f"cd docs\n{block}")
    stage.use_credentials("docs/certs/ca.pem", Path("docs/app-token").read_text(), ".cluster.local")
    run("bash", "-euc", f"cd docs\n{blocks[2]}")
    stage.settle()
    stage.start_writing()
    run("bash", "-euc", f"cd docs\n{blocks[3]}")
    stage.settle()
    assert re.search(r"kv +\d/5 +(kv-\d)? +\d+ ", kubectl("get", "kvclusters"))
    stage.stop_writing()
    stage.token = None
    assert stage.ask(stage.nodes()[0], "/kv/1")[0] == 401
    # The token that must appear in no log.
    stage.token = Path("docs/operator-token").read_text().strip()


def manifest_docs(stage):
    """The commands of docs/deploy.md make a cluster that only the holders of a token can use."""
    create_manifest_secrets(stage)
    # The stand-in for the kubelet has no `exec`. The test of deploy.rs runs that line.
    block = re.sub("kubectl exec .*", "", commands_in_docs("manifest_docs", "deploy.md")[1])
    run("bash", "-euc", f"cd {shlex.quote(str(ROOT))}\n{block}")
    stage.start_writing()
    stage.stop_writing()
    assert "all 3 pods are up to date" in run(ROOT / "kv-daemon/deploy/kubernetes-update")
    stage.token = None
    assert [stage.ask(node, "/kv/1")[0] for node in stage.nodes()] == [401] * 3
    stage.tls = None
    assert all(stage.ask(node, "/kv/1")[0] != 200 for node in stage.nodes())


def plain_manifest(stage):
    """An open cluster of 0.7.0 is updated and closed by the script. The operator takes it over."""
    deploy = ROOT / "kv-daemon/deploy"
    text = (deploy / "kubernetes.yaml").read_text()
    # The owner of an open cluster has no settings for secrets, and adds the changelog's variable.
    insecure = '            - {name: KV_INSECURE, value: "true"}\n'
    open_text = re.sub(r" +- name: KV_TLS_CERT\n(.*\n)+?.*secretKeyRef.*\n", insecure, text)
    open_text = re.sub(r" +- \{name: (tls|auth), .*\n", "", open_text)

    def manifest(image, text=text):
        return re.sub("image: .*", f"image: {image}", text)

    def apply(image):
        kubectl("apply", "-f", "-", stdin=manifest(image))

    def stops(reason, image, count):
        """The script must come to wait for this reason, and leave so many pods with the image."""
        with subprocess.Popen(
            deploy / "kubernetes-update", stdout=subprocess.PIPE, text=True
        ) as it:
            has_stopped = any(re.fullmatch(f"waiting for {reason}\n", line) for line in it.stdout)
            it.terminate()
        assert has_stopped
        gave_up = ["env", "WAIT_SECONDS=5", deploy / "kubernetes-update"]
        refused("Gave up waiting for", run, *gave_up)
        assert len(stage.intact(image)) == count, stage.intact(image)

    kubectl("apply", "-f", "-", stdin=manifest(OLD, open_text))
    kubectl("wait", "--for=jsonpath={.status.readyReplicas}=3", "--timeout=10m", "statefulset/kv")
    stage.start_writing()

    stage.crash("kv-0")
    kubectl("apply", "-f", "-", stdin=manifest(CURRENT, open_text))
    stops("kv-0 to become ready", OLD, 2)
    stage.kubelet.down.clear()
    output = run(deploy / "kubernetes-update")
    assert re.findall("replacing .*", output)[-1].endswith("the leader"), output

    stage.stop_writing()
    stage.unwatch()
    create_manifest_secrets(stage, "operator-token")
    assert "without certificates" in run(deploy / "kubernetes-update", deploy / "kubernetes.yaml")
    stage.check_keys(stage.acknowledged)
    stage.kubelet.on_stop = stage.check_majority
    stage.start_writing()

    stage.kubelet.lingering.add("kv-0")
    kubectl("delete", "pod", "kv-0", "--wait=false")
    apply(NEXT)
    stops("kv-0 to terminate", CURRENT, 2)
    stage.kubelet.lingering.clear()
    run(deploy / "kubernetes-update")

    apply(MISSING)
    stops(r"kv-\d to become ready", NEXT, 2)
    apply(NEXT)
    run(deploy / "kubernetes-update")
    assert stage.intact(NEXT) == ALL

    # A manifest that still says three must not stop the fourth.
    kubectl("scale", "statefulset/kv", "--replicas=4")
    member = json.dumps({"address": f"kv-3.kv-nodes.{stage.namespace}.svc.cluster.local:8001"})
    first = next(node for node in stage.nodes() if node.name == "kv-0")
    wait_until("it is added", lambda: stage.ask(first, "/cluster/nodes", "POST", member)[0] < 300)
    Path("three.yaml").write_text(manifest(NEXT))
    assert "all 4 pods are up to date" in run(deploy / "kubernetes-update", "three.yaml")

    stage.install_operator()
    stage.apply(
        stage.manifest(storage={"size": "10Gi"}, tlsSecret="kv-tls", tokensSecret="kv-tokens")
    )
    stage.expect("the StatefulSet kv is not ours")
    stage.unwatch()
    kubectl("delete", "-f", deploy / "kubernetes.yaml", "--cascade=foreground")
    stage.settle()


def create_manifest_secrets(stage, token_file="app-token"):
    """Follows docs/deploy.md in the scenario's namespace, and gives the client one of the tokens."""
    directory = Path(stage.namespace)
    directory.mkdir()
    block = commands_in_docs("manifest_docs", "deploy.md")[0]
    block = block.replace(".default.", f".{stage.namespace}.")
    run("bash", "-euc", f"cd {directory}\n{block}")
    token = (directory / token_file).read_text()
    stage.use_credentials(directory / "certs/ca.pem", token, ".cluster.local")


def create_backup_claim(stage):
    spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    kind = {"apiVersion": "v1", "kind": "PersistentVolumeClaim"}
    stage.apply(kind | {"metadata": {"name": "backups"}, "spec": spec})


def old_deploy_file(name):
    """The file as it was in 0.7.0."""
    return run("git", "-C", ROOT, "show", f"cf140012:kv-daemon/deploy/{name}")


def commands_in_docs(scenario, page="kubernetes.md"):
    text = (ROOT / "docs" / page).read_text()
    pattern = rf"<!-- the scenario `{scenario}` runs this -->\n```console\n(.*?)```"
    return re.findall(pattern, text, re.DOTALL)


def lead(stage, name):
    def transfer():
        return stage.ask(stage.nodes()[0], "/cluster/leader", "POST", json.dumps({"id": name}))[0]

    wait_until(f"{name} leads", lambda: transfer() == 200)


def refused(words, function, *arguments, **named):
    try:
        function(*arguments, **named)
    except CommandError as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"not refused: {arguments} {named}")


SCENARIOS = [
    resize,
    update,
    refusals,
    bad_image,
    deleted_claim,
    dead_machine,
    lost_volumes,
    recovery,
    less_room,
    upgrade,
    backup,
    sharded_restore,
    larger_volume,
    change_of_mind,
    docs,
    manifest_docs,
    plain_manifest,
]
