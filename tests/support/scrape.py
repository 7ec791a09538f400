"""Reads the metrics of a mount like Prometheus does."""

import re
import urllib.request

from prometheus_client.parser import text_string_to_metric_families

from tests.support.harness import Mount
from tests.support.waiting import DEADLINE_S, wait_until

_NAME = re.compile(r"\bckptfs_[a-z0-9_]+\b")


class Scrape:
    """The result of one request to /metrics."""

    def __init__(self, url: str) -> None:
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as answer:
            self.text = answer.read().decode()
        self.families = list(text_string_to_metric_families(self.text))

    @classmethod
    def of(cls, mount: Mount) -> Scrape:
        """Reads the metrics of a mount from its own address."""
        return cls(str(wait_until(lambda: mount.status().get("metrics"), "/metrics")))

    def value(self, name: str, **labels: str) -> float:
        """Returns the value of one sample. Raises KeyError if it is missing."""
        for family in self.families:
            for sample in family.samples:
                if sample.name == name and sample.labels == labels:
                    return float(sample.value)
        raise KeyError(f"{name}{labels}")

    def names(self) -> set[str]:
        """Returns the names of all samples, including those of histograms."""
        found = set()
        for family in self.families:
            suffixes = {"counter": ("_total",), "histogram": ("_bucket", "_sum", "_count")}
            found |= {family.name + suffix for suffix in suffixes.get(family.type, ("",))}
        return found

    def table(self) -> dict[str, tuple[str, str]]:
        """Returns (type, help) of each ckptfs metric by name, as the docs list them."""
        return {
            family.name + ("_total" if family.type == "counter" else ""): (
                family.type,
                family.documentation,
            )
            for family in self.families
            if family.name.startswith("ckptfs_")
        }


def names_in(text: str) -> set[str]:
    """Returns the names of ckptfs metrics in a text."""
    return set(_NAME.findall(text))
