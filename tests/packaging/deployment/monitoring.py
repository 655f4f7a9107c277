"""Runs Prometheus against the pods of a rendered Helm chart."""

import json
import re
import urllib.parse
import urllib.request

import yaml

from chart import selects
from conftest import TIMEOUT, loopback, require, status_of
from polling import wait_for


class Prometheus:
    """A Prometheus server with the configuration that the operator derives from the chart."""

    def __init__(self, cluster):
        monitor = cluster.resources["ServiceMonitor", "fairlock"]["spec"]
        (endpoint,) = monitor["endpoints"]
        services = [item for (kind, _), item in cluster.resources.items() if kind == "Service"]
        (service,) = [
            item for item in services if selects(monitor["selector"]["matchLabels"], item)
        ]
        (port,) = [
            port["targetPort"]
            for port in service["spec"]["ports"]
            if port["name"] == endpoint["port"]
        ]

        names = {"sourceLabels": "source_labels", "targetLabel": "target_label"}
        credentials = endpoint["authorization"]["credentials"]
        scrape = {
            "job_name": service["metadata"]["name"],
            "scheme": endpoint["scheme"],
            "metrics_path": endpoint["path"],
            "authorization": {
                "type": endpoint["authorization"]["type"],
                # Like the Prometheus Operator. Prometheus trims a file, but not this value.
                "credentials": cluster.secrets[credentials["name"]][credentials["key"]],
            },
            "static_configs": [
                {
                    "targets": [cluster.address(pod, port)],
                    "labels": {"__meta_kubernetes_pod_name": pod},
                }
                for pod in cluster.pods
            ],
            "relabel_configs": [
                {names.get(key, key): step[key] for key in step} for step in endpoint["relabelings"]
            ],
        }
        if tls := endpoint.get("tlsConfig"):
            source = tls["ca"]["secret"]
            ca_file = cluster.directory / "prometheus-ca.crt"
            ca_file.write_text(cluster.secrets[source["name"]][source["key"]])
            scrape["tls_config"] = {"ca_file": str(ca_file), "server_name": tls["serverName"]}

        rules = cluster.directory / "rules.yaml"
        rules.write_text(yaml.safe_dump(cluster.resources["PrometheusRule", "fairlock"]["spec"]))
        intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
        config = cluster.directory / "prometheus.yaml"
        config.write_text(
            yaml.safe_dump(
                {"global": intervals, "rule_files": [str(rules)], "scrape_configs": [scrape]}
            )
        )

        self.address = f"{loopback()}:9090"
        options = {
            "config.file": config,
            "storage.tsdb.path": cluster.directory / "tsdb",
            "web.listen-address": self.address,
        }
        cluster.spawn(
            [f"--{name}={value}" for name, value in options.items()],
            {},
            program=[require("prometheus")],
        )
        wait_for(self.is_ready, "the start of Prometheus")

    def is_ready(self):
        try:
            return status_of(f"http://{self.address}/-/ready") == 200
        except OSError:
            return False

    def get(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=TIMEOUT) as response:
            return json.load(response)["data"]

    def query(self, query):
        """Return the labels of each series in the result."""
        return [series["metric"] for series in self.get("query", query=query)["result"]]

    def rules(self):
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def missing(self, query, job, shown=()):
        """Return the metrics, labels and label values that a query needs and the nodes lack.

        PromQL treats those as empty results, so running the query does not reveal them. `shown`
        are the labels that a legend or an annotation takes from the result.
        """
        self.query(query)

        selector = r"(\w+)\{([^}]*)\}"
        grouping = r"\b(by|on) \(([^)]*)\)"
        # Any other word that is not a function is a metric without a selector for the job.
        rest = re.sub(
            rf"{selector}|{grouping}|\[\w+\]|\w+\(|\b(sum|max|and|or|unless)\b", " ", query
        )
        missing = set(re.findall(r"[a-z_]\w*", rest))

        labels = set()
        for metric, matchers in re.findall(selector, query):
            series = self.query(metric) if f'job="{job}"' in matchers else []
            if not series:
                missing.add(metric)
                continue
            labels |= {label for one in series for label in one}
            for label, values in re.findall(r'(\w+)[=!~]+"([^"]*)"', matchers):
                found = {one.get(label) for one in series}
                missing |= {
                    f"{metric}:{label}={value}" for value in values.split("|") if value not in found
                }

        if missing:
            return missing

        for word, names in re.findall(grouping, query):
            names = set(names.split(", "))
            missing |= names - labels
            if word == "by":
                missing |= set(shown) - names
        return missing | (set(shown) - labels)
