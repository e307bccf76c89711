"""Calls a server with the client that openapi-python-client has generated."""

import importlib
import json
import os
from pathlib import Path

from knot_client import AuthenticatedClient
from knot_client.api.automerge import get_api_automerge_collection_key as get_file
from knot_client.api.documents import delete_api_documents_collection_key as delete
from knot_client.api.documents import get_api_documents_collection_key as get
from knot_client.api.documents import patch_api_documents_collection_key as patch
from knot_client.api.documents import put_api_documents_collection_key as put
from knot_client.models import (
    EditAnswer,
    Error,
    Increment,
    PatchApiDocumentsCollectionKeyJsonBody,
    PutApiDocumentsCollectionKeyBody,
)
from knot_client.types import File

# This stream never ends.
CHANGE_FEED = "/api/changes"
READS_MIN = 20


def edit_a_document(client: AuthenticatedClient) -> None:
    name = ("clients", "python/ann")
    body = PutApiDocumentsCollectionKeyBody.from_dict({"city": "Perth"})
    created = put.sync_detailed(*name, client=client, body=body, if_none_match="*")
    assert created.status_code == 201 and isinstance(created.parsed, EditAnswer), created
    first = created.headers["ETag"]
    assert get.sync_detailed(*name, client=client, if_none_match=first).status_code == 304

    merge = PatchApiDocumentsCollectionKeyJsonBody.from_dict({"city": "Leeds"})
    assert isinstance(patch.sync(*name, client=client, body=merge, if_match=first), EditAnswer)
    for _ in range(2):
        counted = patch.sync(*name, client=client, body=Increment(pointer="/visits", by=1), idempotency_key="once")
        assert isinstance(counted, EditAnswer), counted
    read = get.sync_detailed(*name, client=client)
    assert read.parsed is not None and read.parsed.to_dict() == {"city": "Leeds", "visits": 1}, read
    file = get_file.sync(*name, client=client)
    assert isinstance(file, File) and b"Perth" in file.payload.read(), file

    stale = delete.sync_detailed(*name, client=client, if_match=first)
    assert stale.status_code == 412 and isinstance(stale.parsed, Error), stale
    assert delete.sync_detailed(*name, client=client, if_match=read.headers["ETag"]).status_code == 200


def load_every_operation(client: AuthenticatedClient) -> None:
    """Also calls each read without arguments, so that the generated models parse real responses."""
    reads = 0
    for path, methods in json.loads(Path("openapi.json").read_text())["paths"].items():
        for method, operation in methods.items():
            package = operation["tags"][0].lower().replace(" ", "_")
            module = importlib.import_module(f"knot_client.api.{package}.{operation['operationId']}")
            has_arguments = any(parameter["required"] for parameter in operation["parameters"])
            if method == "get" and not has_arguments and path != CHANGE_FEED:
                reads += module.sync_detailed(client=client).status_code == 200
    assert reads >= READS_MIN, f"only {reads} reads succeeded"


if __name__ == "__main__":
    with AuthenticatedClient(os.environ["KNOT_SERVER"], os.environ["KNOT_TOKEN"]) as knot:
        edit_a_document(knot)
        load_every_operation(knot)
    print("the Python client works")
