"""What every scenario has around it, and what is checked in all of them.

- A client writes all the time, and no acknowledged write may be lost.
- Whenever a voter is stopped, a majority of other voters must be running.
- The operator is killed at every second step that it takes.
- The operator needs no right that the chart does not give it, names the UID of each pod that it
  stops, and neither logs nor copies a secret.
"""

import http.client
import json
import random
import re
import ssl
import threading
import time
from contextlib import closing, suppress
from pathlib import Path

from control_plane import TRANSIENT, kubectl, run, wait_until

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "kv-daemon/operator/chart"


class Stage:
    def __init__(self, api, kubelet, namespace):
        self.api, self.kubelet, self.namespace = api, kubelet, namespace
        self.operator_namespace = namespace
        # The cluster that the scenario is about, and how a client gets into it.
        self.name, self.tls, self.token = "kv", None, None
        self.acknowledged, self.outages, self.stopped, self.kills = [], [], [], 0
        # The writes that a removed node has refused while the Service could still lead to it.
        self.refusals = []
        self.is_over, self.writer, self.cuts_eviction = False, None, False
        kubelet.on_stop = self.check_majority
        manifest = {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace}}
        manifest["metadata"]["labels"] = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.apply(manifest)
        kubectl("config", "set-context", "test", "--namespace", namespace)
        threading.Thread(target=self.kill_operator, daemon=True).start()

    def install_operator(self):
        secrets = "{tls,tokens,disk,absent,kv-tls,kv-tokens}"
        values = f"watchNamespace={self.namespace},secretNames={secrets}"
        run("helm", "install", "kv-operator", CHART, "--set", values)

    def use_credentials(self, ca, token, domain=""):
        """`domain` is the end of the names in the certificate."""
        self.domain = domain
        self.tls, self.token = ssl.create_default_context(cafile=ca), token.strip()

    def apply(self, manifest):
        kubectl("apply", "-f", "-", stdin=json.dumps(manifest))

    def manifest(self, **spec):
        defaults = {"replicas": 3, "image": "kv-daemon:0.8.0", "storage": {"size": "1Gi"}}
        return {
            "apiVersion": "raft-kv.dev/v1alpha1",
            "kind": "KvCluster",
            "metadata": {"name": self.name},
            "spec": defaults | {"insecure": self.tls is None} | spec,
        }

    def create(self, **spec):
        """Starts the operator, a cluster and the client."""
        self.install_operator()
        self.apply(self.manifest(**spec))
        self.settle()
        # The founder has been replaced by a pod that can only join.
        self.stopped.clear()
        self.start_writing()

    def change(self, **spec):
        kubectl("patch", "kvcluster", self.name, "--type=merge", "-p", json.dumps({"spec": spec}))

    def outdate_status(self):
        """After this, `settle` accepts only a status that the operator has yet to write."""
        self.change(paused=True)
        self.change(paused=False)

    def resource(self):
        path = f"/apis/raft-kv.dev/v1alpha1/namespaces/{self.namespace}/kvclusters/{self.name}"
        return self.api.get(path)

    def status(self):
        return self.resource()["status"]

    def objects(self, kind):
        """The cluster's pods or claims, by name."""
        items = self.api.get(f"/api/v1/namespaces/{self.namespace}/{kind}")["items"]
        return {it["metadata"]["name"]: it for it in items if self.is_node(it["metadata"]["name"])}

    def is_node(self, name):
        return name.removeprefix("data-").removeprefix(f"{self.name}-").isdigit()

    def uids(self, kind="pods"):
        return {name: it["metadata"]["uid"] for name, it in self.objects(kind).items()}

    def intact(self, image):
        """The names of the pods that have this image, and are not terminating."""
        return {
            name
            for name, pod in self.objects("pods").items()
            if pod["spec"]["containers"][0]["image"] == image
            and "deletionTimestamp" not in pod["metadata"]
        }

    def expect(self, words, kind="Reconciled", status="False"):
        """Waits until the operator has seen the newest spec, and a condition has these words."""

        def holds():
            resource = self.resource()
            return any(
                (it["type"], it["status"]) == (kind, status)
                and it["observedGeneration"] == resource["metadata"]["generation"]
                and words in it["message"]
                for it in resource.get("status", {}).get("conditions", [])
            )

        wait_until(f"the condition {kind} says '{words}'", holds)

    def settle(self):
        """Waits until the operator is done, and checks that it is right about that."""
        self.expect("up to date", status="True")
        spec = self.resource()["spec"]
        names = {f"{self.name}-{ordinal}" for ordinal in range(spec["replicas"])}
        assert self.intact(spec["image"]) == names, self.intact(spec["image"])
        assert set(self.objects("persistentvolumeclaims")) == {f"data-{it}" for it in names}
        members = wait_until("a node lists the members", self.members)
        assert sorted((it["id"], it["voter"]) for it in members) == [
            (name, True) for name in sorted(names)
        ], members

    def nodes(self):
        return [it for it in self.kubelet.running(self.namespace) if self.is_node(it.name)]

    def crash(self, name):
        """Kills a node, and keeps it down."""
        self.kubelet.down.add(name)
        for node in self.nodes():
            if node.name == name:
                node.kill()

    def ask(self, node, path, method="GET", body=None, timeout=60):
        if self.tls:
            connection = http.client.HTTPSConnection(
                node.host + self.domain, 8001, timeout=timeout, context=self.tls
            )
        else:
            connection = http.client.HTTPConnection(node.host, 8001, timeout=timeout)
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        with suppress(*TRANSIENT), closing(connection):
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            return response.status, response.read().decode()
        return None, "{}"

    def health(self, node):
        return json.loads(self.ask(node, "/health")[1])

    def members(self):
        """The members according to the node that is furthest ahead."""
        answers = [self.ask(node, "/cluster/status") for node in self.nodes()]
        reports = [json.loads(text) for status, text in answers if status == 200]
        return max(reports, key=lambda it: it["commit_index"])["members"] if reports else []

    def check_majority(self, pod):
        if pod.namespace != self.namespace or not self.is_node(pod.name):
            return
        if pod not in self.stopped:
            self.stopped.append(pod)
        voters = {it["node_id"] for it in self.members() if it["voter"]}
        others = [it for it in self.nodes() if it is not pod and not it.is_terminating()]
        remaining = voters & {self.health(node).get("node_id") for node in others}
        has_vote = self.health(pod).get("node_id") in voters
        if has_vote and len(voters) > 1 and len(remaining) <= len(voters) // 2:
            self.outages.append(f"{pod.name} left {len(remaining)} of {len(voters)} voters")

    def start_writing(self):
        self.writer = threading.Thread(target=self.write, daemon=True)
        self.writer.start()
        self.await_write()

    def write(self):
        number = 0
        while self.writer:
            number += 1
            if nodes := self.nodes():
                node = nodes[number % len(nodes)]
                status, text = self.ask(node, f"/kv/{number}", "PUT", str(number), timeout=10)
                if status in (200, 201):
                    self.acknowledged.append(number)
                elif "urn:kv:removed" in text and not node.is_terminating():
                    self.refusals.append(node.name)
            time.sleep(0.1)

    def await_write(self):
        count = len(self.acknowledged)
        wait_until("a write is acknowledged", lambda: count < len(self.acknowledged))

    def stop_writing(self):
        self.await_write()
        writer, self.writer = self.writer, None
        writer.join()
        self.check_keys(self.acknowledged)

    def check_keys(self, numbers):
        def read(number):
            answers = (self.ask(node, f"/kv/{number}") for node in self.nodes())
            return next((it for it in answers if it[0] in (200, 404)), None)

        for number in numbers:
            answer = wait_until("a key is read", lambda number=number: read(number))
            assert answer == (200, str(number)), f"the write {number} is lost: {answer}"

    def operator_log(self):
        logs = Path("logs").glob(f"{self.operator_namespace}.kv-operator-*.log")
        return "".join(log.read_text() for log in logs)

    def kill_operator(self):
        """A step is logged just before it is taken, so the kill hits before, in or after it."""
        delays, next_step = random.Random(self.namespace), 1
        while not self.is_over:
            time.sleep(0.03)
            lines = re.findall(r"INFO +kv_operator::reconcile\] (.*)", self.operator_log())
            if sum(": Working: " in line for line in lines) < next_step:
                continue
            # Kubernetes holds the budget of an eviction that was cut off for two minutes. So the
            # kill waits for the end of an eviction, unless the scenario asks otherwise, once.
            if ": evicting " in lines[-1]:
                if not self.cuts_eviction:
                    continue
                self.cuts_eviction = False
            time.sleep(delays.choice([0, 0, 0.01, 0.1]))
            for pod in self.kubelet.running(self.operator_namespace):
                if pod.name.startswith("kv-operator-"):
                    pod.kill()
                    self.kills += 1
            next_step = self.operator_log().count(": Working: ") + 2

    def unwatch(self):
        """For a scenario that takes the majority away itself."""
        assert not self.outages, self.outages
        self.kubelet.on_stop = lambda pod: None

    def finish(self):
        if self.writer:
            self.stop_writing()
        self.unwatch()
        requests = self.api.requests_from(self.operator_namespace)
        for request in requests:
            reason = request.get("annotations", {}).get("authorization.k8s.io/decision")
            assert reason != "forbid", request
            is_about_pod = request.get("objectRef", {}).get("resource") == "pods"
            is_done = request.get("responseStatus", {}).get("code") in (200, 201)
            if is_about_pod and is_done and request["verb"] != "list":
                body = request["requestObject"]
                assert body.get("deleteOptions", body).get("preconditions", {}).get("uid"), request
        if self.token:
            assert self.token not in json.dumps(requests) + self.operator_log()
        return f"{len(self.acknowledged)} writes kept, operator killed {self.kills} times"

    def evicted(self):
        """The pods that the operator has evicted, in order."""
        return [
            request["objectRef"]["name"]
            for request in self.api.requests_from(self.operator_namespace)
            if request.get("objectRef", {}).get("subresource") == "eviction"
            and request["responseStatus"]["code"] < 300
        ]

    def clear(self):
        self.is_over, self.writer = True, None
        self.kubelet.on_stop = lambda pod: None
        self.kubelet.down.clear()
        self.kubelet.lingering.clear()
        for namespace in {self.namespace, self.operator_namespace}:
            kinds = "deployments,statefulsets,cronjobs"
            if self.operator_log():
                kinds = f"kvclusters,{kinds}"
            kubectl("delete", kinds, "--all", "--wait=false", "--namespace", namespace)
