"""Checks the Grafana dashboard against a Prometheus that scrapes real brokers. Grafana itself does not run."""

import json
import re
import textwrap
import urllib.error
import urllib.parse
import urllib.request
from functools import partial
from pathlib import Path
from typing import Any

from engine import DEPLOY, render, wait_for

FILE = DEPLOY / "grafana/sq.json"
DASHBOARD = json.loads(FILE.read_text())
TARGETS = [target for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]
# The unit of a graph or a tile, by the end of a metric's name and whether the query takes a rate.
UNITS = {("bytes", False): "bytes", ("bytes_total", True): "binBps", ("seconds", False): "s"}
UNITS |= {("seconds_bucket", True): "s", ("seconds_sum", True): "s", ("seconds_total", True): "s"}


def get(url: str) -> str:
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as response:
        return response.read().decode()


def query(server: str, expression: str, instance: str = ".*") -> list[dict[str, Any]]:
    for name, value in {"$job": "sq", "$instance": instance, "$__rate_interval": "5m"}.items():
        expression = expression.replace(name, value)
    try:
        return json.loads(get(f"{server}/api/v1/query?query={urllib.parse.quote(expression)}"))["data"]["result"]
    except urllib.error.HTTPError as error:
        assert error.code == 503, f"{expression}: {error.read().decode()}"
    except OSError:
        pass
    # Prometheus is still starting.
    return []


def check_layout() -> None:
    cells = []
    for panel in DASHBOARD["panels"]:
        x, y, width, height = (panel["gridPos"][key] for key in "xywh")
        assert x + width <= 24, panel["title"]
        cells += [(x + right, y + down) for right in range(width) for down in range(height)]
        for target in panel.get("targets", ()):
            assert panel["datasource"]["uid"] == "${datasource}", panel["title"]
            unit, expression = panel["fieldConfig"]["defaults"]["unit"], target["expr"]
            ending = re.search(r"_((?:bytes|seconds)\w*)\{", expression)
            wanted = UNITS[ending[1], "rate(" in expression] if ending else "short"
            assert unit == ("percentunit" if " / " in expression else wanted), panel["title"]
    assert len(cells) == len(set(cells)), "panels overlap"
    assert len({panel["id"] for panel in DASHBOARD["panels"]}) == len(DASHBOARD["panels"])


def check_provisioning(services: dict[str, Any]) -> None:
    """The data source must name the Prometheus service, and the provider must find the dashboard."""
    grafana = services["grafana"]
    files = {Path(bind["target"]): Path(bind["source"]) for bind in grafana["volumes"] if bind["type"] == "bind"}

    def provisioned(kind: str) -> dict[str, Any]:
        [file] = [source for target, source in files.items() if target.match(f"/etc/grafana/provisioning/{kind}/*.yml")]
        # Compose converts an extension field to JSON, which saves a YAML library.
        document = "name: file\nservices: {}\nx-file:\n" + textwrap.indent(file.read_text(), "  ")
        return render("-", document)["x-file"]

    [source], [provider] = provisioned("datasources")["datasources"], provisioned("dashboards")["providers"]
    [port] = services["prometheus"]["ports"]
    assert (source["type"], source["url"]) == ("prometheus", f"http://prometheus:{port['target']}"), source
    home = Path(grafana["environment"]["GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH"])
    assert (files[home], home.parent) == (FILE, Path(provider["options"]["path"])), provider


def check_queries(server: str, instances: set[str]) -> None:
    """Every selector and every query must find series, and those must have the labels that the query names."""
    for target in TARGETS:
        expression = target["expr"]
        selectors = re.findall(r"\w+\{[^}]*\}", expression)
        assert len(selectors) == len(re.findall(r"\b(sq_\w+|process_\w+|up|ALERTS)\b", expression)), expression
        grouped = set(re.findall(r"\w+", " ".join(re.findall(r"by \(([^)]*)\)", expression))))
        for selector in selectors:
            assert 'job="$job"' in selector, selector
            [series, *_] = wait_for(partial(query, server, selector), f"{selector} has a series")
            assert grouped | set(re.findall(r"(\w+)[=!]", selector)) <= series["metric"].keys(), (expression, series)
        [series, *_] = wait_for(partial(query, server, expression), f"{expression} has a result")
        legend = set(re.findall(r"\{\{(\w+)\}\}", target.get("legendFormat", "")))
        assert legend == series["metric"].keys() - {"__name__"}, (target, series)

    found = {}
    for variable in DASHBOARD["templating"]["list"]:
        if match := re.fullmatch(r"label_values\((.*), (\w+)\)", variable["query"]):
            found[variable["name"]] = {series["metric"][match[2]] for series in query(server, match[1])}
    assert found == {"job": {"sq"}, "instance": instances}, found


def tiles(server: str) -> dict[str, float | None]:
    """The value of each health tile, by title."""
    stats = [panel for panel in DASHBOARD["panels"] if panel["type"] == "stat"]
    results = {panel["title"]: query(server, panel["targets"][0]["expr"]) for panel in stats}
    return {title: float(result[0]["value"][1]) if result else None for title, result in results.items()}
