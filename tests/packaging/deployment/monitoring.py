"""Runs Prometheus against the pods of a rendered Helm chart."""

import json
import re
import urllib.parse
import urllib.request

import yaml

from chart import selects
from conftest import TIMEOUT, loopback, require, status_of
from polling import wait_for

# The parts of a PromQL query, such as `up{job="a"}`, `job="a"` and `by (job, peer)`.
SELECTOR = r"(\w+)\{([^}]*)\}"
MATCHER = r'(\w+)[=!~]+"([^"]*)"'
GROUPING = r"\b(by|on) \(([^)]*)\)"
# The other parts that name no metric: a range, a function and an operator.
OTHER_SYNTAX = r"\[\w+\]|\w+\(|\b(sum|max|and|or|unless)\b"

# The operator's names for the fields of a relabeling, where they differ from those of Prometheus.
RELABELING_FIELDS = {"sourceLabels": "source_labels", "targetLabel": "target_label"}


def scrape_config(cluster):
    """Translate the chart's ServiceMonitor into a scrape job, as the Prometheus Operator does."""
    monitor = cluster.resources["ServiceMonitor", "fairlock"]["spec"]
    (endpoint,) = monitor["endpoints"]

    # The monitor selects one Service, and names one of its ports.
    services = [item for (kind, _), item in cluster.resources.items() if kind == "Service"]
    (service,) = [item for item in services if selects(monitor["selector"]["matchLabels"], item)]
    (port,) = [port for port in service["spec"]["ports"] if port["name"] == endpoint["port"]]

    # Fixed targets stand in for the discovery of the Service's pods.
    targets = [
        {
            "targets": [cluster.address(pod, port["targetPort"])],
            "labels": {"__meta_kubernetes_pod_name": pod},
        }
        for pod in cluster.pods
    ]
    relabelings = [
        {RELABELING_FIELDS.get(field, field): value for field, value in step.items()}
        for step in endpoint["relabelings"]
    ]

    credentials = endpoint["authorization"]["credentials"]
    scrape = {
        "job_name": service["metadata"]["name"],
        "scheme": endpoint["scheme"],
        "metrics_path": endpoint["path"],
        "authorization": {
            "type": endpoint["authorization"]["type"],
            # Like the operator, pass the value. Prometheus would trim the contents of a file.
            "credentials": cluster.secrets[credentials["name"]][credentials["key"]],
        },
        "static_configs": targets,
        "relabel_configs": relabelings,
    }
    if "tlsConfig" in endpoint:
        scrape["tls_config"] = write_tls_config(cluster, endpoint["tlsConfig"])
    return scrape


def write_tls_config(cluster, tls):
    """Write the authority's certificate to a file, and return the settings that refer to it."""
    source = tls["ca"]["secret"]
    ca_file = cluster.directory / "prometheus-ca.crt"
    ca_file.write_text(cluster.secrets[source["name"]][source["key"]])
    return {"ca_file": str(ca_file), "server_name": tls["serverName"]}


def write_config(cluster):
    """Write the chart's rules and a configuration file that loads them. Return the latter."""
    rules = cluster.directory / "rules.yaml"
    rules.write_text(yaml.safe_dump(cluster.resources["PrometheusRule", "fairlock"]["spec"]))

    config = {
        # The defaults of one minute would slow the tests down.
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(rules)],
        "scrape_configs": [scrape_config(cluster)],
    }
    file = cluster.directory / "prometheus.yaml"
    file.write_text(yaml.safe_dump(config))
    return file


def metrics_without_selector(query):
    """Return the metrics that a query names without any labels in braces."""
    rest = re.sub(f"{SELECTOR}|{GROUPING}|{OTHER_SYNTAX}", " ", query)
    return set(re.findall(r"[a-z_]\w*", rest))


def missing_values(metric, matchers, series):
    """Return `metric:label=value` for each value in `matchers` that none of `series` has."""
    missing = set()
    for label, alternatives in re.findall(MATCHER, matchers):
        found = {labels.get(label) for labels in series}
        for value in set(alternatives.split("|")) - found:
            missing.add(f"{metric}:{label}={value}")
    return missing


def missing_labels(query, exported, shown):
    """Return the labels that are needed for a grouping or in `shown`, but are unavailable."""
    missing = set(shown) - exported
    for keyword, names in re.findall(GROUPING, query):
        grouped = set(names.split(", "))
        missing |= grouped - exported
        if keyword == "by":
            # An aggregation removes all other labels from its result.
            missing |= set(shown) - grouped
    return missing


class Prometheus:
    """A Prometheus server with the configuration that the operator derives from the chart."""

    def __init__(self, cluster):
        self.address = f"{loopback()}:9090"
        arguments = [
            f"--config.file={write_config(cluster)}",
            f"--storage.tsdb.path={cluster.directory / 'tsdb'}",
            f"--web.listen-address={self.address}",
        ]
        cluster.spawn(arguments, {}, program=[require("prometheus")])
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
        are the labels that a legend or an annotation takes from the result. A metric that is not
        restricted to `job` also counts as missing.
        """
        # This raises an error if the query is malformed.
        self.query(query)

        missing = metrics_without_selector(query)
        exported_labels = set()
        for metric, matchers in re.findall(SELECTOR, query):
            series = self.query(metric) if f'job="{job}"' in matchers else []
            if not series:
                missing.add(metric)
                continue
            missing |= missing_values(metric, matchers, series)
            exported_labels |= {label for labels in series for label in labels}

        # The labels of a missing metric are unknown, so they would be reported wrongly.
        if missing:
            return missing
        return missing_labels(query, exported_labels, shown)
