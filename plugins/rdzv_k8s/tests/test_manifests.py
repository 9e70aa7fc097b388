"""The API server accepts every manifest. The schemas of JobSet and Kubeflow come from Kubeflow's own API models."""

from __future__ import annotations

import importlib

import pytest
from rdzv_testing.conformance import eventually

from plugins.rdzv_k8s.tests.cluster import EXAMPLES, manifest

CUSTOM_KINDS = {
    "JobSet": ("jobset.x-k8s.io", "v1alpha2", "JobsetV1alpha2JobSet"),
    "TrainJob": ("trainer.kubeflow.org", "v1alpha1", "TrainerV1alpha1TrainJob"),
    "TrainingRuntime": ("trainer.kubeflow.org", "v1alpha1", "TrainerV1alpha1TrainingRuntime"),
}
CHECK = ("apply", "--dry-run=server", "--validate=strict", "-f", "-")


def structural(schema, definitions):
    """Rewrite a JSON schema of pydantic as the API server wants it: without references and unions."""
    match schema:
        case {"$ref": reference}:
            return structural(definitions[reference.rpartition("/")[2]], definitions)
        case {"anyOf": [optional, {"type": "null"}]}:
            return structural(optional, definitions)
        case {"properties": {"actual_instance": _}}:
            return {"x-kubernetes-int-or-string": True}
        case {"properties": fields}:
            fields = {name: structural(field, definitions) for name, field in fields.items()}
            return {"type": "object", "properties": fields, "required": schema.get("required", [])}
        case {"items": items}:
            return {"type": "array", "items": structural(items, definitions)}
        case {"additionalProperties": dict(values)}:
            return {"type": "object", "additionalProperties": structural(values, definitions)}
    return {"type": schema["type"]}


@pytest.fixture(scope="session", autouse=True)
def _custom_resources(server):
    models = importlib.import_module("kubeflow_trainer_api.models")  # it takes seconds
    for kind, (group, version, model) in CUSTOM_KINDS.items():
        schema, plural = getattr(models, model).model_json_schema(), f"{kind.lower()}s"
        schema["properties"]["metadata"] = {"type": "object"}
        schema = {"openAPIV3Schema": structural(schema, schema["$defs"])}
        versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
        spec = {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural}, "versions": versions}
        definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
        server.ask("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    eventually("they are served", lambda: {*CUSTOM_KINDS} <= {*server.shell("kubectl api-resources || true").split()})


@pytest.mark.before_release
@pytest.mark.parametrize("name", sorted(path.name for path in EXAMPLES.glob("*.yaml")))
def test_a_manifest_is_accepted(namespace, name):
    assert namespace.kubectl(*CHECK, given=(EXAMPLES / name).read_text()).count("\n") == len(manifest(name))


@pytest.mark.before_release
@pytest.mark.parametrize(
    ("name", "right", "wrong", "error"),
    [
        ("jobset.yaml", "restartPolicy", "restart", "unknown field"),
        ("kubeflow.yaml", "numNodes: 3", "numNodes: three", "must be of type integer"),
    ],
)
def test_a_mistake_in_a_custom_resource_is_refused(namespace, name, right, wrong, error):
    with pytest.raises(AssertionError, match=error):
        namespace.kubectl(*CHECK, given=(EXAMPLES / name).read_text().replace(right, wrong))
