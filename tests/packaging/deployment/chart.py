"""Renders the Helm chart, and stands in for the parts of Kubernetes that its tests need."""

import json
import re
import tempfile
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import yaml

from conftest import BINARY, PACKAGING, dockerfile, loopback, require, run, status_of, succeed
from polling import wait_for

CHART = PACKAGING / "helm"
NAMESPACE = "locks"
# The default of three replicas, and one more for scaling up.
MAX_PODS = 4
# The values without which the chart does not render.
REQUIRED = {"mode": "priority", "auth": {"existingSecret": "fairlock"}}
# Values that enable users, TLS and monitoring.
EVERYTHING = {
    "auth": {"existingSecret": "fairlock", "usersSecret": "fairlock-users"},
    "tls": {"existingSecret": "fairlock-tls"},
    "serviceMonitor": {"enabled": True},
    "prometheusRule": {"enabled": True},
    "dashboard": {"enabled": True},
}


def template(values, *options, release="fairlock"):
    """Run `helm template`, which may fail."""
    command = [
        require("helm"),
        "template",
        release,
        CHART,
        "--namespace",
        NAMESPACE,
        "--values",
        "-",
    ]
    return run(*command, *options, input=json.dumps(REQUIRED | values))


def render(values, *options, **keywords):
    """Return the chart's resources by kind and name."""
    done = template(values, *options, **keywords)
    assert done.returncode == 0, done.stderr
    return {
        (item["kind"], item["metadata"]["name"]): item
        for item in yaml.safe_load_all(done.stdout)
        if item
    }


def selects(selector, resource):
    """Return whether a label selector matches a resource."""
    return selector.items() <= resource["metadata"]["labels"].items()


# The kinds of resource that `api_server` serves, by API version.
KINDS = {
    "v1": ["ConfigMap", "Pod", "Secret", "Service"],
    "apps/v1": ["StatefulSet"],
    "batch/v1": ["Job"],
    "monitoring.coreos.com/v1": ["ServiceMonitor"],
    "networking.k8s.io/v1": ["NetworkPolicy"],
    "policy/v1": ["PodDisruptionBudget"],
}


def api_pages(resources):
    """Return the responses of a Kubernetes API that has `resources`, by path."""
    pages = {
        "/version": {"major": "1", "minor": "33", "gitVersion": "v1.33.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {"groups": []},
    }
    for version, kinds in KINDS.items():
        base = "/api/v1" if version == "v1" else f"/apis/{version}"

        # Discovery lists each group other than the core one, and the kinds in each version.
        if version != "v1":
            entry = {"groupVersion": version, "version": "v1"}
            pages["/apis"]["groups"].append(
                {
                    "name": version.removesuffix("/v1"),
                    "versions": [entry],
                    "preferredVersion": entry,
                }
            )

        types = [
            {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True, "verbs": ["get"]}
            for kind in kinds
        ]
        pages[base] = {"groupVersion": version, "resources": types}

        # Each resource has its own path.
        for (kind, name), item in resources.items():
            if kind in kinds:
                header = {"apiVersion": version, "kind": kind, "metadata": {"name": name}}
                pages[f"{base}/namespaces/{NAMESPACE}/{kind.lower()}s/{name}"] = header | item

    return pages


@contextmanager
def api_server(resources):
    """Serve `resources` as a read-only Kubernetes API, and yield Helm's options for using it."""
    pages = api_pages(resources)

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            page = pages.get(self.path.partition("?")[0])
            self.send_response(200 if page else 404)
            self.send_header("Content-Type", "application/json")
            self.end_headers()
            self.wfile.write(json.dumps(page or {}).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        # `shutdown` waits for the next poll, which by default takes up to half a second.
        options = {"poll_interval": 0.01}
        threading.Thread(target=server.serve_forever, kwargs=options, daemon=True).start()

        address = f"http://127.0.0.1:{server.server_port}"
        try:
            yield [
                "--dry-run=server",
                "--is-upgrade",
                "--disable-openapi-validation",
                "--kube-apiserver",
                address,
            ]
        finally:
            server.shutdown()


def expand(text, env):
    """Replace each `$(NAME)` with its value, as Kubernetes does."""
    return re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], text)


class Cluster:
    """Runs the pods of a release as local processes.

    Each Service of a pod becomes a loopback address, and each volume a directory. `start`
    is the fixture of that name. Methods take a pod by its name, such as `fairlock-0`.
    """

    def __init__(self, directory, start):
        self.directory = directory
        self.spawn = start
        self.pods = {}
        self.ips = {f"fairlock-{ordinal}": loopback() for ordinal in range(MAX_PODS)}
        self.mounts = {}  # The `secret` of each Secret volume, by its directory.

        tls = self.issue_certificates()
        self.secrets = {
            "fairlock": {
                "secret": "s1\n",
                "cluster_secret": "cluster-secret-1\n",
                "admin_secret": "a1\n",
                "metrics_token": "a1",  # The admin secret, as Prometheus sends it.
            },
            "fairlock-users": {
                "users.toml": '[[user]]\nname = "app"\nsecret = "one"\nkey_prefixes = ["app:"]\n'
            },
            "fairlock-tls": tls,
            "fairlock-ca": {"ca.crt": tls["ca.crt"]},
        }

    def issue_certificates(self):
        """Create an authority and one certificate for all pods. Return the TLS Secret's files."""
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc".split()
        authority = ["-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt"]
        succeed(*request, *authority, cwd=self.directory)

        names = ",".join(f"IP:{ip}" for ip in self.ips.values())
        request += ["-CA", "ca.crt", "-CAkey", "ca.key"]
        request += ["-addext", "basicConstraints=critical,CA:FALSE"]
        request += ["-addext", f"subjectAltName={names},DNS:fairlock.{NAMESPACE}.svc"]
        node = ["-subj", "/CN=node", "-keyout", "tls.key", "-out", "tls.crt"]
        succeed(*request, *node, cwd=self.directory)

        files = ["ca.crt", "tls.crt", "tls.key"]
        return {name: (self.directory / name).read_text() for name in files}

    def apply(self, values):
        """Follow the StatefulSet controller. Return the pods that were restarted."""
        self.resources = render(values)
        spec = self.resources["StatefulSet", "fairlock"]["spec"]
        assert spec["podManagementPolicy"] == "Parallel"
        self.template = spec["template"]
        names = list(self.ips)[: spec["replicas"]]

        # Scale to the number of replicas, without waiting for readiness.
        for name in set(self.pods) - set(names):
            self.stop(name)
        for name in set(names) - set(self.pods):
            self.start(name)

        # Roll out a changed template from the highest ordinal down, one ready pod at a time.
        outdated = [name for name in names if self.pods[name].template != self.template]
        if outdated:
            for name in reversed(names):
                if name in outdated:
                    self.stop(name)
                    self.start(name)
                self.wait_until_ready(name)
        return outdated

    def start(self, name):
        arguments, env = self.container(name, self.template["spec"])
        pod = self.spawn(arguments, env)
        pod.template = self.template
        pod.env = env
        self.pods[name] = pod
        pod.wait_until_listening()

    def stop(self, name):
        pod = self.pods.pop(name)
        exit_code = pod.stop()
        assert exit_code == 0, "".join(pod.log)

    def volume(self, name):
        return self.directory / f"data-{name}"

    def container(self, name, spec):
        """Return the arguments and the environment that the kubelet would give a container."""
        (container,) = spec["containers"]

        # Maps the addresses and paths inside the pod to those on this machine.
        local = {"0.0.0.0": self.ips[name]} | self.service_addresses()
        for mount in container["volumeMounts"]:
            path = self.mount_volume(name, mount, spec["volumes"])
            local[mount["mountPath"]] = str(path)

        def localize(text):
            return re.sub("|".join(map(re.escape, local)), lambda found: local[found[0]], text)

        env = self.environment(name, container)
        arguments = [localize(expand(word, env)) for word in container["args"]]
        return arguments, {key: localize(value) for key, value in env.items()}

    def service_addresses(self):
        """Return the IP address of each Service that selects a single pod, by its DNS name."""
        addresses = {}
        for (kind, service), item in self.resources.items():
            if kind != "Service":
                continue
            if pod := item["spec"]["selector"].get("statefulset.kubernetes.io/pod-name"):
                # A loopback address works before its pod is ready, so the Service must too.
                assert item["spec"]["publishNotReadyAddresses"]
                addresses[f"{service}.{NAMESPACE}.svc"] = self.ips[pod]
        return addresses

    def mount_volume(self, name, mount, volumes):
        """Return the directory for one of a pod's mounts, and create it on first use."""
        assert "subPath" not in mount, "the kubelet would not update it"

        volume = next((one for one in volumes if one["name"] == mount["name"]), None)
        if volume is None:
            # It comes from `volumeClaimTemplates`, whose claims are named after the pod.
            path = self.directory / f"{mount['name']}-{name}"
        elif "secret" in volume:
            path = self.directory / mount["name"]
            self.mounts[path] = volume["secret"]
        else:
            path = self.directory / volume["persistentVolumeClaim"]["claimName"]

        if not path.exists():
            path.mkdir()
            self.update_secrets()
        return path

    def environment(self, name, container):
        """Return the image's environment with the container's variables added."""
        _, image_env = dockerfile()
        env = dict(image_env)
        for variable in container.get("env", []):
            match variable:
                case {"value": text}:
                    value = expand(text, env)
                case {"valueFrom": {"configMapKeyRef": source}}:
                    value = self.resources["ConfigMap", source["name"]]["data"][source["key"]]
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    value = name
                case _:
                    raise NotImplementedError(variable)
            env[variable["name"]] = value
        return env

    def update_secrets(self):
        """Write the Secret volumes as the kubelet does, by replacing the link `..data`."""
        for path, source in self.mounts.items():
            version = Path(tempfile.mkdtemp(prefix="..", dir=path))
            secret = self.secrets[source["secretName"]]
            for item in source["items"]:
                file = version / item["path"]
                file.write_text(secret[item["key"]])
                file.chmod(source["defaultMode"])

                link = path / item["path"]
                if not link.is_symlink():
                    link.symlink_to(f"..data/{item['path']}")

            (path / "..next").symlink_to(version.name)
            (path / "..next").replace(path / "..data")

    def address(self, name, port="fairlock"):
        ports = self.template["spec"]["containers"][0]["ports"]
        number = next(one["containerPort"] for one in ports if one["name"] == port)
        return f"{self.ips[name]}:{number}"

    def probe(self, name, kind):
        """Return whether a pod passes its startup, liveness or readiness probe."""
        get = self.template["spec"]["containers"][0][f"{kind}Probe"]["httpGet"]
        address = self.address(name, get["port"])
        return status_of(f"{get['scheme'].lower()}://{address}{get['path']}") == 200

    def wait_until_ready(self, *names):
        """Wait for the named pods, or by default for all that are running."""
        for name in names or self.pods:
            wait_for(lambda: self.probe(name, "readiness"), f"readiness of {name}")

    def exec(self, *arguments, pod="fairlock-0"):
        """`kubectl exec POD -- fairlock ARGUMENTS`"""
        return succeed(BINARY, *arguments, env=self.pods[pod].env)

    def exec_as(self, secret, *arguments, pod="fairlock-0"):
        """Return the exit code of a command that logs in with `secret`."""
        env = {
            key: value for key, value in self.pods[pod].env.items() if key != "FAIRLOCK_SECRET_FILE"
        }
        return run(BINARY, *arguments, env=env | {"FAIRLOCK_SECRET": secret}).returncode
