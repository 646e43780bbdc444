"""The real API server and controller manager of Kubernetes, with a kv-daemon in place of etcd."""

import http.client
import json
import os
import secrets
import ssl
import subprocess
import threading
import time
from pathlib import Path

ADDRESS = "10.1.0.1"
PORT = 6443
CONTROLLERS = (
    "statefulset,deployment,replicaset,job,cronjob,disruption,garbagecollector,"
    "pvc-protection,serviceaccount,root-ca-cert-publisher"
)
# Only a failure waits this long.
WAIT_SECONDS = 600


def run(*command, stdin=None):
    """Returns the output of a command that must succeed."""
    result = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if result.returncode != 0:
        raise CommandError(f"{' '.join(map(str, command))}: {result.stdout}{result.stderr}")
    return result.stdout


def kubectl(*arguments, stdin=None):
    return run("kubectl", *arguments, stdin=stdin)


class CommandError(Exception):
    pass


class ApiError(Exception):
    pass


# What may succeed at the next attempt.
TRANSIENT = (ApiError, OSError, http.client.HTTPException)


def wait_until(what, condition):
    """Returns the first true result of the condition."""
    deadline, last_error = time.monotonic() + WAIT_SECONDS, None
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except TRANSIENT as error:
            last_error = error
        time.sleep(0.3)
    raise AssertionError(f"timed out waiting until {what} (last error: {last_error})")


def start(name, *command):
    """On a busy machine these programs may give up during their start, so they get more tries."""
    command = ["sh", "-c", 'for _ in $(seq 20); do "$@"; done', "sh", *command]
    with open(f"logs/{name}.log", "ab") as log:
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


class ControlPlane:
    """Keeps its files in the current directory, and points kubectl and helm to itself."""

    def __init__(self, daemon):
        self.token = secrets.token_hex(16)
        self.connections = threading.local()
        Path("api-tokens").write_text(f"{self.token},admin,1,system:masters\n")
        policy = {
            "apiVersion": "audit.k8s.io/v1",
            "kind": "Policy",
            "omitStages": ["RequestReceived"],
            "rules": [{"level": "Request", "userGroups": ["system:serviceaccounts"]}],
        }
        Path("audit-policy").write_text(json.dumps(policy))
        run("openssl", "genrsa", "-out", "accounts.key", "2048")
        # In memory, so that a busy disk cannot make requests time out.
        Path("store").mkdir()
        run("mount", "-t", "tmpfs", "store", "store")
        start("store", daemon, "--port", "2379", "--data-dir", "store/node")
        flags = f"""--etcd-servers http://127.0.0.1:2379 --bind-address {ADDRESS}
            --advertise-address {ADDRESS} --cert-dir api --token-auth-file api-tokens
            --authorization-mode RBAC --service-cluster-ip-range 10.0.0.0/24
            --service-account-key-file accounts.key --service-account-issuer test
            --service-account-signing-key-file accounts.key
            --audit-policy-file audit-policy --audit-log-path audit"""
        start("api", "kube-apiserver", *flags.split())
        wait_until("the API server is ready", lambda: self.request("GET", "/readyz"))

        home = Path.cwd()
        os.environ.update(KUBECONFIG=str(home / "kubeconfig"), HOME=str(home))
        server = f"--server=https://{ADDRESS}:{PORT}"
        kubectl(
            "config", "set-cluster", "test", server, "--certificate-authority=api/apiserver.crt"
        )
        kubectl("config", "set-credentials", "test", "--token", self.token)
        kubectl("config", "set-context", "test", "--cluster=test", "--user=test")
        kubectl("config", "use-context", "test")
        flags = f"""--kubeconfig kubeconfig --controllers {CONTROLLERS} --leader-elect=false
            --secure-port 0 --root-ca-file api/apiserver.crt"""
        start("controllers", "kube-controller-manager", *flags.split())

    def request(self, method, path, body=None):
        if not hasattr(self.connections, "own"):
            context = ssl.create_default_context(cafile="api/apiserver.crt")
            self.connections.own = http.client.HTTPSConnection(
                ADDRESS, PORT, context=context, timeout=90
            )
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        try:
            self.connections.own.request(method, path, body and json.dumps(body), headers)
            response = self.connections.own.getresponse()
            text = response.read().decode()
        except TRANSIENT:
            del self.connections.own
            raise
        if response.status >= 300:
            raise ApiError(f"{method} {path}: {text}")
        return json.loads(text) if text.startswith("{") else text

    def get(self, path):
        return wait_until(f"{path} can be read", lambda: self.request("GET", path))

    def requests_from(self, namespace):
        """What the service accounts of a namespace have sent, as the API server has decoded it."""
        lines = Path("audit").read_text().split("\n")[:-1]
        return [json.loads(it) for it in lines if f'"system:serviceaccount:{namespace}:' in it]
