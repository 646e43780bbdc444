"""Stands in for the scheduler, the kubelet and a provisioner of volumes.

Each pod is a real process with its own network namespace and root directory. It gets the command,
environment, volumes, readiness probe and pause before SIGTERM that its spec asks for. Its user,
resource limits and liveness probe are ignored, and a volume has no size.
"""

import base64
import http.client
import json
import re
import shlex
import subprocess
import threading
import time
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path

import control_plane
from control_plane import TRANSIENT, run

PAUSE_SECONDS = 0.4
DOMAIN = "cluster.local"
SYSTEM_DIRS = ["/usr", "/lib", "/lib64", "/dev", "/proc", "/sys"]


@dataclass
class Image:
    dockerfile: Path
    programs: list[Path]

    def env(self):
        lines = re.findall(r"^ENV (.*)", self.last_stage(), re.MULTILINE)
        return dict(pair.split("=", 1) for line in lines for pair in line.split())

    def entrypoint(self):
        return json.loads(re.search(r"^ENTRYPOINT (.*)", self.last_stage(), re.MULTILINE)[1])

    def last_stage(self):
        return self.dockerfile.read_text().rsplit("\nFROM ", 1)[1]


class Network:
    """A bridge with a network namespace for each name of a pod, and /etc/hosts in place of DNS."""

    def __init__(self):
        self.hosts, self.lock = {}, threading.Lock()
        Path("etc").mkdir()
        Path("etc/hosts").write_text("127.0.0.1 localhost\n")
        Path("etc/nsswitch.conf").write_text("hosts: files\n")
        Path("etc/resolv.conf").write_text(f"search a.svc.{DOMAIN} svc.{DOMAIN} {DOMAIN}\n")
        run("mount", "--bind", "etc/hosts", "/etc/hosts")
        commands = f"""link set lo up
            link add pods type bridge
            address add {control_plane.ADDRESS}/16 dev pods
            link set pods address 02:00:00:00:00:01 up"""
        run("ip", "-batch", "-", stdin=commands)

    def attach(self, name):
        """Returns the address for this name, and the command that enters its namespace."""
        with self.lock:
            if name not in self.hosts:
                number = len(self.hosts) + 2
                address = f"10.1.{number // 250}.{number % 250 + 2}"
                command = ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"]
                holder = subprocess.Popen(command, stdout=subprocess.PIPE)
                holder.stdout.readline()
                enter = ["nsenter", f"--net=/proc/{holder.pid}/ns/net"]
                outside = f"""link add pod{number} type veth peer name eth0 netns {holder.pid}
                    link set pod{number} master pods up"""
                inside = f"link set lo up\naddress add {address}/16 dev eth0\nlink set eth0 up"
                run("ip", "-batch", "-", stdin=outside)
                run(*enter, "ip", "-batch", "-", stdin=inside)
                with open("etc/hosts", "a") as hosts:
                    hosts.write(f"{address} {name} {name}.{DOMAIN}\n")
                self.hosts[name] = address, enter
            return self.hosts[name]


class Kubelet:
    def __init__(self, api, network, images):
        self.api, self.network, self.images = api, network, images
        self.pods = {}
        # The names of pods that are kept from starting, and from terminating or being scheduled.
        self.down, self.lingering = set(), set()
        # Called when a running pod begins to terminate, and again just before its SIGTERM.
        self.on_stop = lambda pod: None
        threading.Thread(target=self.run, daemon=True).start()

    def running(self, namespace):
        pods = list(self.pods.values())
        return [pod for pod in pods if pod.namespace == namespace and pod.is_running()]

    def run(self):
        while True:
            with suppress(*TRANSIENT):
                self.sync()
            time.sleep(PAUSE_SECONDS)

    def sync(self):
        objects = self.api.request("GET", "/api/v1/pods")["items"]
        objects = {it["metadata"]["uid"]: it for it in objects}
        for uid in self.pods.keys() - objects.keys():
            self.pods.pop(uid).is_gone = True
        for uid, pod in objects.items():
            if uid in self.pods:
                self.pods[uid].object = pod
            else:
                self.pods[uid] = Pod(self, pod)
        for claim in self.api.request("GET", "/api/v1/persistentvolumeclaims")["items"]:
            capacity = claim["spec"]["resources"]["requests"]
            if claim["status"].get("capacity") != capacity:
                path = "/api/v1/namespaces/{namespace}/persistentvolumeclaims/{name}/status"
                status = {"status": {"phase": "Bound", "capacity": capacity}}
                self.api.request("PATCH", path.format(**claim["metadata"]), status)


class Pod:
    def __init__(self, kubelet, pod):
        self.kubelet, self.api, self.object = kubelet, kubelet.api, pod
        self.name, self.namespace, self.uid = map(pod["metadata"].get, ["name", "namespace", "uid"])
        self.spec, self.container = pod["spec"], pod["spec"]["containers"][0]
        self.path = f"/api/v1/namespaces/{self.namespace}/pods/{self.name}"
        self.host = f"{self.name}.{self.spec.get('subdomain', 'pod')}.{self.namespace}.svc"
        self.log = Path(f"logs/{self.namespace}.{self.name}.log")
        self.address, self.enter = kubelet.network.attach(self.host)
        self.process = self.reported = self.started_at = self.stop_at = None
        self.is_gone, self.last_state = False, {}
        threading.Thread(target=self.run, daemon=True).start()

    def is_running(self):
        process = self.process
        return process is not None and process.poll() is None

    def is_terminating(self):
        return "deletionTimestamp" in self.object["metadata"]

    def kill(self):
        if process := self.process:
            process.kill()
            process.wait()

    def run(self):
        while not self.is_gone:
            with suppress(*TRANSIENT):
                if self.is_terminating():
                    self.terminate()
                elif "nodeName" not in self.object["spec"]:
                    self.schedule()
                else:
                    self.keep_running()
            time.sleep(PAUSE_SECONDS)
        self.kill()

    def schedule(self):
        if self.name in self.kubelet.lingering:
            return
        for volume in self.spec.get("volumes", []):
            if source := volume.get("persistentVolumeClaim"):
                claim = self.get("persistentvolumeclaims", source["claimName"])
                if "deletionTimestamp" in claim["metadata"]:
                    return
        binding = {"metadata": {"name": self.name, "uid": self.uid}, "target": {"name": "machine"}}
        self.api.request("POST", f"{self.path}/binding", binding)

    def keep_running(self):
        image = self.kubelet.images.get(self.container["image"].rsplit("/", 1)[-1])
        if self.is_running():
            self.report("Running", {"running": {"startedAt": self.started_at}}, self.probe())
        elif self.process and self.spec["restartPolicy"] == "Never":
            self.report("Failed" if self.process.returncode else "Succeeded", self.exit())
        elif image is None:
            self.report("Pending", {"waiting": {"reason": "ImagePullBackOff"}})
        elif self.process or self.name in self.kubelet.down:
            self.last_state = self.exit() if self.process else self.last_state
            self.report("Running", {"waiting": {"reason": "CrashLoopBackOff"}})
            self.process = None
        else:
            self.start(image)

    def exit(self):
        code, log = self.process.returncode, self.log.read_text(errors="replace")
        code = 128 - code if code < 0 else code
        return {"terminated": {"exitCode": code, "message": log[-2048:]}}

    def terminate(self):
        if self.is_running():
            if self.stop_at is None:
                pause = self.container.get("lifecycle", {}).get("preStop", {}).get("sleep", {})
                self.stop_at = time.monotonic() + pause.get("seconds", 0)
                self.kubelet.on_stop(self)
            if time.monotonic() < self.stop_at or self.name in self.kubelet.lingering:
                return
            self.kubelet.on_stop(self)
            self.process.terminate()
            with suppress(subprocess.TimeoutExpired):
                self.process.wait(self.spec["terminationGracePeriodSeconds"])
            self.kill()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self.api.request("DELETE", self.path, options)

    def probe(self):
        if not (probe := self.container.get("readinessProbe")):
            return True
        ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        port, timeout = ports[probe["httpGet"]["port"]], probe["timeoutSeconds"]
        connection = http.client.HTTPConnection(self.address, port, timeout=timeout)
        with suppress(*TRANSIENT), closing(connection):
            connection.request("GET", probe["httpGet"]["path"])
            return connection.getresponse().status == 200
        return False

    def report(self, phase, state, is_ready=False):
        status = {
            "phase": phase,
            "podIP": self.address,
            "conditions": [{"type": "Ready", "status": str(is_ready)}],
            "containerStatuses": [
                {"name": self.container["name"], "state": state, "lastState": self.last_state}
            ],
        }
        if status != self.reported:
            patch = {"metadata": {"uid": self.uid}, "status": status}
            self.api.request("PATCH", f"{self.path}/status", patch)
            self.reported = status

    def start(self, image):
        env = self.environment()
        command = self.container.get("command", image.entrypoint()) + self.container.get("args", [])
        volumes = {volume["name"]: volume for volume in self.spec["volumes"]}
        mounts = [(Path(it), it) for it in SYSTEM_DIRS if Path(it).exists()]
        mounts += [(Path("etc"), "/etc")]
        mounts += [(program, f"/image/{program.name}") for program in image.programs]
        for mount in self.container["volumeMounts"]:
            mounts.append((self.volume(volumes[mount["name"]]), mount["mountPath"]))

        root = Path("roots", self.uid)
        script = [["mount", "--bind", root, root]]
        if self.container.get("securityContext", {}).get("readOnlyRootFilesystem"):
            script.append(["mount", "-o", "remount,bind,ro", root])
        for source, path in mounts:
            target = root / path.lstrip("/")
            (target if source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
            target.touch()
            script.append(["mount", "--rbind", source, target])
        script.append(["exec", "chroot", root, *(expand(word, env) for word in command)])
        script = " && ".join(shlex.join(map(str, line)) for line in script)
        env = image.env() | env | {"PATH": "/image:/usr/sbin:/usr/bin:/sbin:/bin"}
        self.started_at = time.strftime("%FT%TZ", time.gmtime())
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.enter, "unshare", "--mount", "sh", "-c", script],
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def environment(self):
        env = {
            "KUBERNETES_SERVICE_HOST": control_plane.ADDRESS,
            "KUBERNETES_SERVICE_PORT": str(control_plane.PORT),
        }
        for source in self.container.get("envFrom", []):
            env |= self.get("configmaps", source["configMapRef"]["name"]).get("data", {})
        for variable in self.container.get("env", []):
            match variable.get("valueFrom"):
                case None:
                    value = expand(variable.get("value", ""), env)
                case {"fieldRef": {"fieldPath": path}}:
                    value = self.object["metadata"][path.removeprefix("metadata.")]
                case {"secretKeyRef": {"name": name, "key": key}}:
                    value = self.secret(name)[key].decode()
                case other:
                    raise NotImplementedError(other)
            env[variable["name"]] = value
        return env

    def volume(self, volume):
        """Returns the directory with its files."""
        directory, files = Path("volumes", self.uid, volume["name"]), {}
        match volume:
            case {"persistentVolumeClaim": {"claimName": name}}:
                directory = claim_directory(self.get("persistentvolumeclaims", name))
            case {"secret": {"secretName": name, "items": items}}:
                files = {item["path"]: self.secret(name)[item["key"]] for item in items}
            case {"secret": {"secretName": name}}:
                files = self.secret(name)
            case {"projected": _}:
                # Only the volume of the service account is of this kind.
                account = f"serviceaccounts/{self.spec['serviceAccountName']}"
                path = f"/api/v1/namespaces/{self.namespace}/{account}/token"
                token = self.api.request("POST", path, {"spec": {}})["status"]["token"]
                ca = self.get("configmaps", "kube-root-ca.crt")["data"]["ca.crt"]
                files = {"token": token, "ca.crt": ca, "namespace": self.namespace}
                files = {name: text.encode() for name, text in files.items()}
            case {"emptyDir": _}:
                pass
            case other:
                raise NotImplementedError(other)
        directory.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (directory / name).write_bytes(content)
        return directory

    def secret(self, name):
        return {key: base64.b64decode(it) for key, it in self.get("secrets", name)["data"].items()}

    def get(self, kind, name):
        return self.api.request("GET", f"/api/v1/namespaces/{self.namespace}/{kind}/{name}")


def claim_directory(claim):
    return Path("volumes", claim["metadata"]["uid"])


def expand(text, env):
    return re.sub(r"\$\((\w+)\)", lambda match: env.get(match[1], match[0]), text)
