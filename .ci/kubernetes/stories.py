"""Runs docs/operate/kubernetes.md in the lab, and checks what the page promises.

    .ci/kubernetes/lab run python3 .ci/kubernetes/stories.py STORY [STEP...]

A story has a namespace and a folder of its own, and its steps build on each other. To continue after a failure, name
the remaining steps.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from guide import Guide, shell

HERE = Path(__file__).resolve().parent
# The manual and `deploy` come from an unpacked release, or else from the repository.
SHARE = Path(os.environ.get("KNOT_SHARE", HERE.parents[1]))
LAB = Path(os.environ["LAB"])
PAGE = SHARE / "docs/operate/kubernetes.md"
CHART = "deploy/helm/knot --values values.yaml"
WAIT_S = 120

guide = Guide(
    PAGE,
    edits={
        "https://acme-v02.api.letsencrypt.org/directory": "https://acme.example.com:14000/dir",
        "# caSecret:": "caSecret:",
        # This Prometheus runs on the node, and not in a pod.
        "- role: pod": f"- {{role: pod, kubeconfig_file: {LAB}/kubeconfig}}",
    },
)


def install() -> None:
    guide.follow("Create the cluster key")
    guide.follow("Install")
    guide.follow("Connect clients")
    write_data()


def connect_from_another_namespace() -> None:
    """A pod there verifies the service under each of its names."""
    own = namespace()
    kubectl = f"kubectl --namespace {own}-clients"
    image = shell("kubectl get pod knot-0 -o jsonpath='{.spec.containers[0].image}'")
    shell(f"kubectl create namespace {own}-clients")
    eventually(f"{kubectl} get serviceaccount default")
    shell(f"{kubectl} create configmap knot --from-file cluster.pem")
    container = {"name": "client", "image": image, "volumeMounts": [{"name": "knot", "mountPath": "/run/knot"}]}
    pod = {"containers": [container], "volumes": [{"name": "knot", "configMap": {"name": "knot"}}]}
    create("Pod", {"name": "client", "namespace": f"{own}-clients"}, pod)
    shell(f"{kubectl} wait pod/client --for condition=Ready --timeout {WAIT_S}s")

    for name in [f"knot.{own}", f"knot.{own}.svc", f"knot.{own}.svc.cluster.local"]:
        shell(f"{kubectl} exec client -- knot ping --server https://{name}:3000 --cacert /run/knot/cluster.pem")
    shell(f"kubectl delete namespace {own}-clients --wait=false")


def respect_the_disruption_budget() -> None:
    eventually("kubectl get pdb knot -o jsonpath='{.status.disruptionsAllowed}' | grep -x 1")
    shell(evict("knot-2"))
    assert "disruption budget" in shell(evict("knot-1"), must_fail=True)
    eventually("kubectl get pdb knot -o jsonpath='{.status.disruptionsAllowed}' | grep -x 1")


def scrape() -> None:
    guide.follow("Scrape the metrics")
    with Path("prometheus.yml").open("a") as file:
        file.write("global: {scrape_interval: 1s}\n")

    query = "curl -sS localhost:9090/api/v1/query --data-urlencode 'query=knot_build_info{job=\"knot\"}'"
    instances = "jq -r '[.data.result[].metric.instance] | sort | join(\",\")'"
    with subprocess.Popen(["prometheus", "--log.level=warn"]) as prometheus:
        try:
            eventually(f"{query} | {instances} | grep -x knot-0,knot-1,knot-2")
        finally:
            prometheus.terminate()


def scale() -> None:
    guide.follow("Scale")
    assert_healthy()


def recover() -> None:
    # An invalid node key keeps the server from starting.
    claim = shell("kubectl get pvc data-knot-1 -o jsonpath='{.metadata.uid}'")
    Path("/var/lib/volumes", claim, "node.key").write_text("invalid")
    shell("kubectl delete pod knot-1")
    eventually("kubectl get pod knot-1 | grep CrashLoopBackOff")

    assert "intact" in guide.follow("Check a volume")
    guide.follow("Replace a volume")
    assert_data("knot-1")
    assert_healthy()


def reinstall_over_kept_volumes() -> None:
    """The secret is lost too, and the reader starts again at the top of the page."""
    shell("helm uninstall knot --wait; kubectl delete secret knot")
    shell(f"kubectl wait pod --selector app=knot --for delete --timeout {WAIT_S}s")
    refusal = shell(f"helm install knot {CHART} --set restore.from=s3://backups/knot/", must_fail=True)
    assert "a restore needs new volumes" in refusal

    guide.follow("Create the cluster key")
    guide.follow("Install")
    assert_data("knot-2")
    assert_trusted()


def publish() -> None:
    guide.follow("Publish the cluster")
    assert_trusted()


def back_up() -> None:
    guide.follow("Back up")
    eventually("kubectl exec knot-0 -- knot backup list s3://backups/knot | grep -w main")
    assert_healthy()


def delete() -> None:
    guide.follow("Delete the cluster")
    assert "data-knot" not in shell("kubectl get pvc")


def fail_to_restore() -> None:
    """After a failed restore, no empty cluster starts."""
    guide.follow("Restore the cluster", "yaml")
    shell(f"helm install knot {CHART} --set restore.from=s3://backups/nothing/")
    shell(f"kubectl wait job/knot-restore --for condition=Failed --timeout {WAIT_S}s; kubectl logs job/knot-restore")
    assert "the restore has not succeeded" in shell(f"helm upgrade knot {CHART}", must_fail=True)
    delete()


def restore() -> None:
    guide.follow("Restore the cluster")
    assert_data("knot-2")
    assert_trusted()


def serve_the_public_certificate() -> None:
    eventually("curl -sS --fail https://knot.example.com/api/ping")
    assert_healthy()


def upgrade_the_earlier_manifest() -> None:
    guide.follow("Create the cluster key")
    today = re.findall(r"image: \S+", Path("deploy/kubernetes.yaml").read_text())[0]
    shell(f"sed 's|image: .*|{today}|' {HERE}/earlier-manifest.yaml | kubectl apply -f -")
    shell("kubectl rollout status statefulset/knot")
    guide.follow("Connect clients")
    write_data()

    guide.follow("Without Helm")
    assert_data("knot-2")
    assert_trusted()


def hand_over_to_helm() -> None:
    guide.follow("Install", "yaml")
    shell(f"helm install knot {CHART} --wait --take-ownership --server-side=false")
    assert_data("knot-2")


def add_a_zone() -> None:
    guide.follow("Zones")
    shell("""kubectl exec knot-eu-0 -- knot doc put orders/1 '{"total": 40}' --zone eu""")
    assert_data("knot-eu-1")
    for zone in ["main", "eu"]:
        ping = eventually(f"knot ping --server https://knot-{zone}.{namespace()}.svc:3000 --cacert cluster.pem")
        assert f"zone {zone}" in ping


def back_up_both_zones() -> None:
    """The backups go to a claim as well as to S3."""
    claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
    create("PersistentVolumeClaim", {"name": "backups"}, claim)
    guide.edits["backup:\n"] = "backup:\n  claim: backups\n"
    guide.follow("Back up")

    uid = shell("kubectl get pvc backups -o jsonpath='{.metadata.uid}'")
    for zone in ["main", "eu"]:
        eventually(f"kubectl exec knot-0 -- knot backup list s3://backups/knot | grep -w {zone}")
        shell(f"ls /var/lib/volumes/{uid}/*-{zone}-*.backup")


def restore_both_zones() -> None:
    restore()
    assert_data("knot-eu-1")
    assert "40" in shell("kubectl exec knot-eu-1 -- knot doc get orders/1 --zone eu")


def validate_all_values() -> None:
    """The API server accepts every object, except the PodMonitor, whose definition it lacks."""
    options = f"--values {HERE}/all-values.yaml --set metrics.podMonitor.enabled=false"
    for ingress in ["", "--set ingress.tlsSecret=knot-tls,acme.directory="]:
        shell(f"helm template all deploy/helm/knot {options} {ingress} | kubectl create --dry-run=server -f -")


STORIES: dict[str, list[Callable[[], None]]] = {
    "chart": [
        install,
        connect_from_another_namespace,
        respect_the_disruption_budget,
        scrape,
        scale,
        recover,
        reinstall_over_kept_volumes,
        publish,
        back_up,
        delete,
        fail_to_restore,
        restore,
        serve_the_public_certificate,
    ],
    "manifest": [
        validate_all_values,
        upgrade_the_earlier_manifest,
        hand_over_to_helm,
        add_a_zone,
        back_up_both_zones,
        delete,
        restore_both_zones,
    ],
}


def write_data() -> None:
    shell("echo 'correct horse battery' | kubectl exec -i knot-0 -- knot user create ann --admin --password-stdin")
    shell("""kubectl exec knot-0 -- knot doc put users/ann '{"city": "Perth"}'""")
    shell("kubectl exec knot-0 -- knot wait --in-sync --servers 3")


def assert_data(pod: str) -> None:
    assert "Perth" in shell(f"kubectl exec {pod} -- knot doc get users/ann")
    assert "ann" in shell(f"kubectl exec {pod} -- knot user list")


def assert_trusted() -> None:
    """The file that was exported after the first install verifies every server, under the service's name."""
    name = f"knot.{namespace()}.svc"
    for address in shell("kubectl get pods --selector app=knot -o jsonpath='{.items[*].status.podIP}'").split():
        host = f"[{address}]" if ":" in address else address
        shell(f"curl -sS --fail --cacert cluster.pem --connect-to '::{host}:' https://{name}:3000/api/ping")


def assert_healthy() -> None:
    eventually("kubectl exec knot-0 -- knot status")


def create(kind: str, metadata: dict[str, str], spec: object) -> None:
    resource = json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, "spec": spec})
    shell(f"echo '{resource}' | kubectl create -f -")


def evict(pod: str) -> str:
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    return f"echo '{eviction}' | kubectl create --raw /api/v1/namespaces/{namespace()}/pods/{pod}/eviction -f -"


def eventually(script: str) -> str:
    """Repeats a script until it succeeds. Returns the output of its last run."""
    return shell(f"until {{ {script}; }} &>/dev/null || ((SECONDS > {WAIT_S})); do sleep 1; done; {script}")


def namespace() -> str:
    return Path.cwd().name


def enter(story: str) -> None:
    """Gives the reader what the page assumes: a namespace, a copy of `deploy`, and the credentials of a bucket."""
    os.environ.update(
        AWS_ACCESS_KEY_ID="lab-user",
        AWS_SECRET_ACCESS_KEY="lab-password",
        CURL_CA_BUNDLE=str(LAB / "public-ca.crt"),
    )
    folder = LAB / story
    is_new = not folder.exists()
    folder.mkdir(exist_ok=True)
    os.chdir(folder)
    shell(f"cp -r {SHARE}/deploy .; kubectl config set-context --current --namespace {story}")
    if is_new:
        shell(f"kubectl create namespace {story}")
        shell(f"kubectl label namespace {story} pod-security.kubernetes.io/enforce=restricted")
        shell(f"kubectl create secret generic private-ca --from-file={LAB}/ca.crt")


def main(story: str, *step_names: str) -> None:
    followed = re.findall(r'guide\.follow\("([^"]+)"\)', Path(__file__).read_text())
    assert guide.headings() == set(followed), f"no story follows {guide.headings() - set(followed)}"
    steps = {step.__name__: step for step in STORIES[story]}

    enter(story)
    for name in step_names or steps:
        started_s = time.monotonic()
        print(f"\n---- {story}: {name}", flush=True)
        try:
            steps[name]()
        except AssertionError:
            shell("kubectl get pods,pvc; kubectl logs --selector app.kubernetes.io/name=knot --prefix || true")
            raise
        print(f"---- {story}: {name}: ok in {time.monotonic() - started_s:.0f} s", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
