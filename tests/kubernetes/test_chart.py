"""The chart as Helm renders it. What needs a cluster is in test_drill.py."""

import base64
import json
import re
import shutil
import subprocess
from functools import cache
from itertools import pairwise

import kubernetes_validate
import pytest
import yaml
from cryptography import x509

import raftkv
from raftkv.cli.tools.http import http
from raftkv.cli.tools.node import node
from raftkv.cli.tools.secure.directory import INSTALLED, daemon_settings
from raftkv.kubernetes.__main__ import programs
from raftkv.kubernetes.api import SERVING_LABEL
from raftkv.kubernetes.nodes import METRICS_PORT, PORT
from raftkv.kubernetes.release import DIAL, JOBS, TLS_ENABLED, Generated
from raftkv.protocol.credentials import ClusterKey
from raftkv.protocol.limits import SHARDS_MAX
from raftkv.protocol.node_records import NODES_MAX
from tests.cli.tools.secure.handshakes import handshake
from tests.docker.scripts import run_script
from tests.kubernetes import argo
from tests.kubernetes.tools import CHART, PAGE, helm
from tests.manual import blocks, script_with

pytestmark = pytest.mark.long

EVERYTHING = (
    "tls.extraNames={redis.example.com},redis.enabled=true,zones.enabled=true,prometheus.enabled=true,"
    "backup.url=s3://b/new,backup.existingSecret=s3,backup.caSecret=ca,backup.serviceAccountName=cloud,"
    "restore.url=s3://b/old,restore.args={--users},storage.className=ssd,priorityClassName=high,podLabels.team=a,"
    "podAnnotations.note=b,nodeSelector.pool=db,tolerations[0].operator=Exists,imagePullSecrets[0].name=registry,"
    "podAntiAffinity=preferred,nodes=5,replicas=5,http.enabled=true,http.httpsSecret=web,"
    "http.allowedHosts={kv.example.com},auditLog=true,backup.existingClaim=backups,allPods.labels.cost=c,"
    "allPods.annotations.mesh=off"
)
FOLLOWING = f"{EVERYTHING},backup.follow=true"
IMAGE = "--set=image.repository=registry.example.com/raftkv"
POD = "raftkv-4.raftkv-nodes.raftkv.svc.cluster.local"
VERSIONS = ("1.28", "1.37")
"""The oldest version of Kubernetes that the chart supports, and the latest that there are schemas of."""
SCHEMA = json.loads((CHART / "values.schema.json").read_text())["properties"]


def run_helm(*arguments, stdin=""):
    environment = {"HOME": "/nonexistent", "KUBECONFIG": "/dev/null"}
    return subprocess.run(
        [helm(), *arguments], input=stdin, env=environment, capture_output=True, text=True, check=False
    )


def template(values="", file="{}", release="raftkv"):
    options = ["--set", values] if values else []
    return run_helm("template", release, CHART, "-n", "raftkv", "-f", "-", IMAGE, *options, stdin=file)


@cache
def rendered(values="", file="{}", release="raftkv"):
    done = template(values, file, release)
    assert done.returncode == 0, done.stderr
    return [each for each in yaml.safe_load_all(done.stdout) if each]


def of_kind(kind, *arguments):
    return [each for each in rendered(*arguments) if each["kind"] == kind]


def pods(values):
    """Yield each pod or pod template."""
    for each in rendered(values):
        if each["kind"] in ("Pod", "StatefulSet", "Deployment", "Job", "CronJob"):
            workload = each["spec"].get("jobTemplate", each)
            yield workload["spec"].get("template", workload)


def named(kind, name, values):
    (found,) = (each for each in of_kind(kind, values) if each["metadata"]["name"] == name)
    return found


def container_of(workload):
    return workload["spec"]["template"]["spec"]["containers"][0]


def node_container(*arguments):
    return container_of(of_kind("StatefulSet", *arguments)[0])


def variables_of(container):
    return {each["name"]: each.get("value") for each in container.get("env", ())}


def secure_files(pod):
    """Return SECRET/KEY for each path."""
    sources = [source["secret"] for each in pod["volumes"] for source in each.get("projected", {}).get("sources", ())]
    return {item["path"]: f"{source['name']}/{item['key']}" for source in sources for item in source["items"]}


@pytest.mark.parametrize(
    "values",
    ["nodes=3", EVERYTHING, "tls.stage=require,http.enabled=true,http.insecure=true", FOLLOWING],
    ids=["defaults", "everything", "secured", "following"],
)
def test_lint_and_the_schemas_of_kubernetes_accept_the_chart(values):
    done = run_helm("lint", "--strict", CHART, IMAGE, "--set", values)
    assert done.returncode == 0, done.stdout + done.stderr
    for each in rendered(values):
        kubernetes_validate.validate(each, VERSIONS[values == EVERYTHING], strict=True)
        assert each["metadata"]["labels"]["app.kubernetes.io/managed-by"] == "Helm"


def test_versions_and_limits_match_the_source():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == raftkv.__version__
    assert (SCHEMA["nodes"]["maximum"], SCHEMA["shards"]["maximum"]) == (NODES_MAX, SHARDS_MAX)
    for role in of_kind("Role"):
        (names,) = (each["resourceNames"] for each in role["rules"] if "raftkv-0" in each.get("resourceNames", ()))
        assert names == [f"raftkv-{each}" for each in range(NODES_MAX)]
    assert [each["containerPort"] for each in node_container()["ports"]] == [PORT, METRICS_PORT]


def test_every_option_of_a_node_is_a_setting_or_belongs_to_the_chart():
    options = {each.opts[0].removeprefix("--").replace("-", "_") for each in node.params}
    own = "listen advertise join data_dir metrics_listen redis_listen replace_previous zone auth cluster_key"
    own += " tls_cert tls_key tls_ca tls_mode audit_log insecure"
    assert options - set(SCHEMA["settings"]["properties"]) == {*own.split(), "accept_log_tail"}
    assert set(SCHEMA["settings"]["properties"]) <= options


def test_settings_reach_the_node():
    file = "{settings: {snapshot_bytes: 5000000000, election_timeout: 1.5, reads: lease}}"
    container = node_container("", file)
    variables = {each["name"]: each.get("value", "raftkv-0") for each in container["env"]}
    arguments = [re.sub(r"\$\((\w+)\)", lambda name: variables[name[1]], each) for each in container["args"][1:]]
    values = node.make_context("node", arguments).params
    assert (values["snapshot_bytes"], values["election_timeout_ms"], values["reads"]) == (5_000_000_000, 1500, "lease")
    assert values["advertise"] == values["join"][0] == "raftkv-0.raftkv-nodes.raftkv.svc.cluster.local:7000"
    effective = variables | {f"RAFTKV_{name.upper()}": values[name] for name in ("auth", "tls_clients")}
    assert daemon_settings(INSTALLED).items() <= effective.items()


def test_programs_accept_their_arguments():
    containers = [
        each
        for pod in pods(EVERYTHING)
        for each in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"])
    ]
    commands = [[*each.get("command", ()), *each.get("args", ())] for each in containers]
    commands.append([*node_container()["lifecycle"]["preStop"]["exec"]["command"], "--pod=raftkv-0"])
    ours = [command[3:] for command in commands if "raftkv.kubernetes" in command]
    parsed = [programs.commands[name].make_context(name, arguments).params for name, *arguments in ours]
    assert {name for name, *_ in ours} == set(programs.commands)
    assert {each["event"] for each in parsed if "event" in each} == {"pre-upgrade", "pre-rollback", "post-install"}


def test_no_two_resources_share_a_name_as_kustomize_requires():
    names = [(each["kind"], each["metadata"]["name"]) for each in rendered(EVERYTHING)]
    assert len(names) == len(set(names))


@pytest.mark.parametrize(("options", "post"), [((), "post-install"), (("--is-upgrade",), "post-upgrade")])
def test_hooks_may_replace_each_other(options, post):
    jobs = [each for each in yaml.safe_load_all(run_helm("template", "raftkv", CHART, IMAGE, *options).stdout) if each]
    events = {
        job["metadata"]["name"]: (job["metadata"]["annotations"]["helm.sh/hook"], container_of(job)["command"][-1])
        for job in jobs
        if job["kind"] == "Job"
        and "before-hook-creation" in job["metadata"]["annotations"]["helm.sh/hook-delete-policy"]
    }
    assert events == {
        "raftkv-pre-upgrade": ("pre-upgrade", "pre-upgrade"),
        "raftkv-pre-rollback": ("pre-rollback", "pre-rollback"),
        "raftkv-hook": ("post-install,post-upgrade,post-rollback", post),
    }
    assert set(events) == {f"raftkv-{job}" for job in JOBS}


def test_argo_cd_runs_each_job_after_what_it_needs_and_never_replaces_the_keys():
    waves = argo.waves(rendered(f"{EVERYTHING},http.httpsSecret="))
    wave_of = {(each["kind"], each["metadata"]["name"]): number for number, wave in enumerate(waves) for each in wave}
    accounts = [wave_of[kind, "raftkv-hook"] for kind in ("ServiceAccount", "Role", "RoleBinding")]
    assert max(accounts) < wave_of["Job", "raftkv-pre-upgrade"] < wave_of["StatefulSet", "raftkv"]
    assert wave_of["Job", "raftkv-hook"] == wave_of["StatefulSet", "raftkv"]  # no pod is ready before `init`
    assert "Secret" not in {kind for kind, _ in wave_of}
    assert not wave_of.keys() & {("Job", "raftkv-pre-rollback"), ("Pod", "raftkv-test")}


@pytest.mark.parametrize("value", ["groups=2", "nodes=4", "dnsCacheSeconds=5"])
def test_argo_cd_notices_each_value_that_the_hooks_act_on(value):
    before, after = ([each for each in rendered(values) if not argo.is_hook(each)] for values in ("", value))
    assert before != after


def test_render_with_the_users_secrets_is_repeatable():
    assert len({template(f"{EVERYTHING},tls.existingSecret=mine").stdout for _ in range(2)}) == 1


@pytest.fixture
def reusing(tmp_path):
    """Render as `helm upgrade --reuse-values` does, which keeps the defaults of the chart that was installed first."""
    chart = shutil.copytree(CHART, tmp_path / "chart")
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    defaults["tls"]["enabled"], defaults["image"]["repository"] = False, "raftkv"
    for name in ("auditLog", "http", "assignedUserIds", "allPods"):
        del defaults[name]
    del defaults["tls"]["certificateSecret"], defaults["tls"]["caSecret"], defaults["tls"]["stage"]
    del defaults["redis"]["sessionAffinity"], defaults["backup"]["existingClaim"], defaults["backup"]["follow"]
    (chart / "values.yaml").write_text(yaml.safe_dump(defaults))
    return lambda *options: run_helm("template", "raftkv", chart, "-n", "raftkv", *options)


def test_optional_values_may_be_missing(reusing):
    values = "tls.enabled=true,tls.existingSecret=mine,redis.enabled=true,backup.url=s3://b/kv"
    done = reusing(IMAGE, "--set", values)
    assert done.stdout == template(values).stdout, done.stderr


def test_unsafe_defaults_of_the_old_chart_are_not_inherited(reusing):
    error = reusing(IMAGE).stderr
    assert all(each in error for each in ("--reset-then-reuse-values", "tls.stage=accept", "tls.enabled=false"))
    assert "set image.repository" in reusing("--set=tls.enabled=true").stderr


@pytest.mark.parametrize(
    ("values", "is_open"),
    [("nodes=3", False), ("tls.stage=require", False), ("tls.stage=accept", True), ("tls.enabled=false", True)],
)
def test_only_an_open_release_has_the_switch_and_only_as_a_variable(values, is_open):
    for pod in pods(f"http.enabled=true,backup.url=s3://b/new,restore.url=s3://b/old,{values}"):
        is_client = pod["metadata"]["labels"]["app.kubernetes.io/component"] != "labeler"
        for container in pod["spec"]["containers"]:
            assert (variables_of(container).get("RAFTKV_INSECURE") == "1") == (is_open and is_client)
            assert "--insecure" not in container.get("args", ())


def test_securing_changes_no_immutable_field_and_takes_the_dial_stage_from_the_hook():
    stages = ("tls.enabled=false", "tls.stage=accept", "tls.stage=require")
    first, *later = (of_kind("StatefulSet", each)[0]["spec"]["volumeClaimTemplates"] for each in stages)
    assert later == [first, first]
    assert first[0]["metadata"]["annotations"][TLS_ENABLED] == "false"
    assert variables_of(node_container("tls.stage=accept"))["RAFTKV_TLS_MODE"] == "accept"
    sources = [each.get("valueFrom", {}).get("configMapKeyRef") for each in node_container("tls.stage=require")["env"]]
    assert list(filter(None, sources)) == [{"name": "raftkv-state", "key": key, "optional": True} for key in DIAL]


def test_other_accounts_can_read_no_key():
    volumes = [each for pod in (*pods(EVERYTHING), *pods(FOLLOWING)) for each in pod["spec"].get("volumes", ())]
    sources = [each.get("projected") or each["secret"] for each in volumes if each.keys() & {"projected", "secret"}]
    keys = [each for each in sources if "items" not in each or ".key" in json.dumps(each["items"])]
    assert {each.get("defaultMode") for each in keys} == {0o440}


def test_hook_of_a_rendered_chart_knows_which_secrets_will_never_appear():
    def generated(values):
        job = named("Job", "raftkv-pre-upgrade", values)
        return [
            Generated(*each)[1:] for each in json.loads(variables_of(container_of(job)).get("GENERATED_SECRETS", "[]"))
        ]

    assert generated("http.enabled=true") == [
        ("raftkv-tls", "tls.existingSecret"),
        ("raftkv-https", "http.httpsSecret"),
    ]
    assert generated(f"{EVERYTHING},tls.existingSecret=mine") == generated("tls.enabled=false") == []


def test_every_pod_gets_the_common_labels_and_may_be_evicted_by_the_autoscaler():
    for pod in pods(EVERYTHING):
        labels, annotations = pod["metadata"]["labels"], pod["metadata"]["annotations"]
        assert (labels["cost"], annotations["mesh"]) == ("c", "off")
        assert ("team" in labels) == ("note" in annotations) == (labels["app.kubernetes.io/component"] == "node")
        evictable = annotations["cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"].split(",")
        assert {each["name"] for each in pod["spec"].get("volumes", ()) if "emptyDir" in each} <= set(evictable)


def test_openshift_assigns_the_ids():
    for pod in pods(f"{EVERYTHING},assignedUserIds=true"):
        assert set(pod["spec"]["securityContext"]) == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}


@pytest.mark.parametrize(
    ("values", "sources"),
    [
        ("tls.existingSecret=own", "own/ca.pem own/cluster.key own/tls.key own/tls.pem"),
        ("tls.certificateSecret=cm", "cm/ca.crt raftkv-tls/cluster.key cm/tls.key cm/tls.crt"),
        (
            "tls.certificateSecret=cm,tls.existingSecret=own,tls.caSecret=7",
            "7/ca.crt own/cluster.key cm/tls.key cm/tls.crt",
        ),
    ],
)
def test_tls_files_have_the_same_paths_whichever_secrets_hold_them(values, sources):
    file = json.dumps({"tls": {"enabled": True} | dict(each[4:].split("=") for each in values.split(","))})
    files = secure_files(of_kind("StatefulSet", "", file)[0]["spec"]["template"]["spec"])
    assert files == dict(zip(("ca.pem", "cluster.key", "tls.key", "tls.pem"), sources.split(), strict=True))


@pytest.mark.parametrize(
    ("values", "warning"),
    [("nodes=3", None), ("tls.enabled=false", "tls.stage=accept"), ("tls.stage=accept", "tls.stage=require")],
)
def test_notes_of_an_open_release_name_the_next_step(tmp_path, values, warning):
    chart = shutil.copytree(CHART, tmp_path / "chart")  # only an install prints the notes, and Helm 3's needs a cluster
    (chart / "templates" / "notes.yaml").write_text('notes: {{ include "raftkv/templates/NOTES.txt" . | toJson }}')
    done = run_helm("template", chart, "--show-only=templates/notes.yaml", IMAGE, f"--set=http.enabled=true,{values}")
    found = re.search(r"has full access.*(tls\.stage=\w+)", yaml.safe_load(done.stdout)["notes"])
    assert (found and found[1]) == warning


def test_backup_and_restore_mount_the_users_claim():
    for each in of_kind("CronJob", "backup.url=/backups/new,restore.url=/backups/old,backup.existingClaim=mine"):
        pod = each["spec"]["jobTemplate"]["spec"]["template"]["spec"]
        assert {"name": "backups", "persistentVolumeClaim": {"claimName": "mine"}} in pod["volumes"]
        assert {"name": "backups", "mountPath": "/backups"} in pod["containers"][0]["volumeMounts"]


def test_one_follower_replaces_the_scheduled_backup():
    values = "backup.url=/backups/kv,backup.follow=true,backup.existingClaim=mine,restore.url=/backups/kv"
    (restore,), follower = of_kind("CronJob", values), named("Deployment", "raftkv-follower", values)
    assert restore["metadata"]["name"] == "raftkv-restore"
    assert (follower["spec"]["replicas"], follower["spec"]["strategy"]) == (1, {"type": "Recreate"})
    assert container_of(follower)["args"] == ["ctl", "backup", "/backups/kv", "--follow", "--keep=7"]
    assert {"name": "backups", "mountPath": "/backups"} in container_of(follower)["volumeMounts"]
    affinity = restore["spec"]["jobTemplate"]["spec"]["template"]["spec"]["affinity"]["podAffinity"]
    (near,) = affinity["preferredDuringSchedulingIgnoredDuringExecution"]
    assert near["podAffinityTerm"]["labelSelector"] == follower["spec"]["selector"]


@pytest.mark.parametrize(
    ("values", "files"),
    [(FOLLOWING, {"ca.pem"}), (f"{FOLLOWING},settings.tls_clients=require", {"ca.pem", "tls.pem", "tls.key"})],
    ids=["secrets", "certificates"],
)
def test_follower_gets_the_buckets_keys_but_not_the_cluster_key(values, files):
    pod = named("Deployment", "raftkv-follower", values)["spec"]["template"]["spec"]
    follower, login = pod["containers"]
    mounted = {each["name"] for each in follower["volumeMounts"]}
    assert secure_files({"volumes": [each for each in pod["volumes"] if each["name"] in mounted]}).keys() == files
    assert (follower["envFrom"], login.get("envFrom")) == ([{"secretRef": {"name": "s3"}}], None)


def test_follower_of_an_open_release_needs_no_login():
    follower = named("Deployment", "raftkv-follower", "tls.enabled=false,backup.url=s3://b/kv,backup.follow=true")
    (container,) = follower["spec"]["template"]["spec"]["containers"]
    assert variables_of(container).keys() == {"RAFTKV_CONTROLLERS", "RAFTKV_INSECURE"}


def test_all_pods_meet_the_restricted_profile():
    found = [*pods(EVERYTHING), *pods(FOLLOWING)]
    assert {pod["metadata"]["labels"]["app.kubernetes.io/component"] for pod in found} == {
        "node",
        "hook",
        "test",
        "backup",
        "follower",
        "restore",
        "http",
        "labeler",
    }
    for spec in (pod["spec"] for pod in found):
        assert spec["securityContext"]["runAsNonRoot"] is True
        assert spec["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert spec["enableServiceLinks"] is False
        assert {kind for each in spec.get("volumes", ()) for kind in each} <= {
            "name",
            "emptyDir",
            "secret",
            "projected",
            "ephemeral",
        }
        for container in (*spec.get("initContainers", ()), *spec["containers"]):
            assert container["securityContext"]["allowPrivilegeEscalation"] is False
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_kubernetes_never_restarts_pods_or_deletes_claims():
    (stateful_set,) = (each["spec"] for each in of_kind("StatefulSet"))
    assert stateful_set["updateStrategy"] == {"type": "OnDelete"}
    assert "persistentVolumeClaimRetentionPolicy" not in stateful_set
    assert (
        "requiredDuringSchedulingIgnoredDuringExecution"
        in stateful_set["template"]["spec"]["affinity"]["podAntiAffinity"]
    )
    assert of_kind("PodDisruptionBudget", EVERYTHING)[0]["spec"]["minAvailable"] == 4
    assert [each["spec"].get("suspend") for each in of_kind("CronJob", EVERYTHING)] == [None, True]


def test_resizing_restarts_no_pod():
    small, large = (of_kind("StatefulSet", values)[0]["spec"]["template"] for values in ("nodes=3", "nodes=9,groups=4"))
    assert small == large


@pytest.mark.parametrize(
    ("file", "daemons"),
    [
        ("{}", 6),
        ("{resources: {limits: {memory: 3.5Gi}}}", 3),
        ("{resources: {limits: {memory: 4096Mi}}}", 4),
        ("{resources: {limits: {memory: 4G}}}", 3),
        ("{resources: {limits: {memory: 17179869184}}}", 16),
        ("{resources: {limits: {memory: 16Gi}}, settings: {cache_bytes: 3355443200}}", 4),
        ("{resources: {limits: {memory: 2Gi}}, settings: {max_replicas: 3}}", 3),
        ("{resources: {limits: null}}", None),
        ("{resources: null}", None),
    ],
)
def test_memory_limit_caps_the_daemons(file, daemons):
    limits = [each for each in node_container("", file)["args"] if "--max-replicas" in each]
    assert limits == ([f"--max-replicas={daemons}"] if daemons else [])


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ("nodes=2", "nodes is 2, but a cluster needs at least 3"),
        ("nodes=0", "nodes is 0, but a cluster needs at least 3"),
        ("replicas=5,nodes=4", "5 replicas per group need as many nodes"),
        ("replicas=1", "replicas"),
        ("groups=33", "there are only 32 shards"),
        ("groups=5", "need 7 daemons on each of 3 nodes, but only 6 fit; raise resources.limits.memory to 7Gi"),
        (
            "resources.limits.memory=512Mi,resources.requests=null",
            "but only 0 fit; raise resources.limits.memory to 3Gi",
        ),
        ("resources.limits.memory=6GB", '"6GB" is not a size'),
        ("groups=2,settings.max_replicas=3", "raise settings.max_replicas to 4"),
        ("fullnameOverride=my.store", "must start with a letter"),
        (f"fullnameOverride={'a' * 45}", "at most 44"),
        ("image.repository=", "image.repository is required"),
        ("tls.enabled=false,tls.stage=accept", "set tls.enabled=true"),
        ("tls.stage=dial", "stage"),
        ("tls.enabled=false,tls.existingSecret=mine", "set tls.enabled=true"),
        ("fullnameOverride=on", "is not a string in YAML"),
        ("resources.requests.memory=8Gi", "exceeds resources.limits.memory, 6Gi"),
        ("podAntiAffinity=null", "podAntiAffinity"),
        ("terminationGracePeriodSeconds=null", "terminationGracePeriodSeconds"),
        ("replicaCount=5", "replicaCount"),
        ("settings.cache=1", "cache"),
        ("backup.follow=true", "backup.follow needs backup.url"),
        ("backup.url=/backups,backup.follow=true", "set backup.existingClaim"),
        ("backup.url=/backups", "set backup.existingClaim"),
        ("backup.url=/tmp/kv,backup.existingClaim=mine", "url"),
        ("backup.url=/backups/../tmp,backup.existingClaim=mine", "url"),
        ("tls.enabled=false,tls.certificateSecret=issued", "set tls.enabled=true"),
        ("http.allowedHosts={*.example.com}", "allowedHosts"),
    ],
)
def test_bad_values_are_refused(values, message):
    done = template(values)
    assert done.returncode != 0
    assert message in done.stderr


def test_names_follow_the_release():
    for release, name in (("shop", "shop-raftkv"), ("my-raftkv", "my-raftkv")):
        assert of_kind("StatefulSet", "", "{}", release)[0]["metadata"]["name"] == name


def test_generated_secret_fits_every_address_also_after_a_rotation(tmp_path):
    (secret,) = of_kind("Secret", EVERYTHING)
    assert secret["metadata"]["annotations"]["helm.sh/hook"] == "pre-install,pre-upgrade"  # no rollback changes it
    for name, data in secret["data"].items():
        (tmp_path / name).write_bytes(base64.b64decode(data))
    assert len(ClusterKey.load(tmp_path / "cluster.key").keys) == 1
    assert not x509.load_pem_x509_certificate((tmp_path / "tls.pem").read_bytes()).subject  # or it would be a user's
    run_script('kubectl() { cat "$file"; }\n' + script_with("--rotate", PAGE, "Certificates"), tmp_path)
    rounds = [tmp_path, *(tmp_path / "pki2" / step / "hosts" / "raftkv" for step in ("step-1", "step-2", "."))]
    suffixes = ("", ".raftkv", ".raftkv.svc", ".raftkv.svc.cluster.local")
    services = [name + suffix for name in ("raftkv", "raftkv-redis") for suffix in suffixes]
    for host in (*services, POD, "redis.example.com", "localhost"):
        for old, new in pairwise(rounds):
            handshake(old, new, host)
            handshake(new, old, host)
    assert not of_kind("Secret", "tls.enabled=true,tls.existingSecret=mine")


def test_generated_certificate_of_the_gateway_fits_its_names_and_is_not_the_nodes(tmp_path):
    values = f"{EVERYTHING},http.httpsSecret="
    data = named("Secret", "raftkv-https", values)["data"]
    for key, name in {"ca.crt": "ca.pem", "tls.crt": "tls.pem", "tls.key": "tls.key"}.items():
        (tmp_path / name).write_bytes(base64.b64decode(data[key]))
    for host in ("raftkv-http", "raftkv-http.raftkv.svc", "raftkv-http.raftkv.svc.cluster.local", "kv.example.com"):
        handshake(tmp_path, tmp_path, host)
    assert data["ca.crt"] != named("Secret", "raftkv-tls", values)["data"]["ca.pem"]


def test_the_manuals_certificate_fits_every_address(tmp_path):
    run_script(script_with("--hosts", PAGE, "Certificates"), tmp_path)
    folder = tmp_path / "pki" / "hosts" / "raftkv"
    services = [
        f"{name}.raftkv.svc{domain}" for name in ("raftkv", "raftkv-redis") for domain in ("", ".cluster.local")
    ]
    for host in (*services, POD):
        handshake(folder, folder, host)


def test_the_manuals_values_are_valid():
    for block in blocks(PAGE, "yaml"):
        assert rendered("", block.text)


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool isn't installed")
def test_prometheus_accepts_the_scrape_configuration(tmp_path):
    (tmp_path / "raftkv.yml").write_text(named("ConfigMap", "raftkv-prometheus", EVERYTHING)["data"]["raftkv.yml"])
    subprocess.run(["promtool", "check", "config", tmp_path / "raftkv.yml"], check=True)


def test_the_operator_gets_the_same_targets():
    plain = yaml.safe_load(named("ConfigMap", "raftkv-prometheus", EVERYTHING)["data"]["raftkv.yml"])["scrape_configs"]
    daemons, nodes = (each["spec"] for each in of_kind("ScrapeConfig", f"{EVERYTHING},prometheus.operator=true"))
    assert [each["url"] for each in daemons["httpSDConfigs"]] == [each["url"] for each in plain[0]["http_sd_configs"]]
    assert nodes["staticConfigs"] == plain[1]["static_configs"]
    assert len(nodes["staticConfigs"][0]["targets"]) == 5
    assert [each["relabelings"][0]["replacement"] for each in (daemons, nodes)] == [each["job_name"] for each in plain]


@pytest.mark.parametrize(
    ("values", "affinity"),
    [
        ("redis.service.type=ClusterIP", "ClientIP"),
        ("redis.service.type=LoadBalancer", "None"),
        ("redis.service.type=LoadBalancer,redis.sessionAffinity=ClientIP", "ClientIP"),
    ],
)
def test_redis_service_keeps_a_client_at_one_pod_unless_a_cloud_may_refuse_that(values, affinity):
    assert named("Service", "raftkv-redis", f"redis.enabled=true,{values}")["spec"]["sessionAffinity"] == affinity


def test_only_the_client_services_select_by_the_labelers_label():
    labelled = {SERVING_LABEL: "true"}
    nodes = named("Service", "raftkv-nodes", EVERYTHING)["spec"]["selector"]
    for name in ("raftkv", "raftkv-redis"):
        service = named("Service", name, EVERYTHING)["spec"]
        assert (service["selector"], service["publishNotReadyAddresses"]) == (nodes | labelled, True)
    assert named("PodDisruptionBudget", "raftkv", EVERYTHING)["spec"]["selector"]["matchLabels"] == nodes
    assert SERVING_LABEL not in nodes
    assert node_container()["readinessProbe"]["httpGet"]["path"] == "/readyz"


def test_gateway_is_optional_and_restarts_no_node():
    assert [each["metadata"]["name"] for each in of_kind("Deployment")] == ["raftkv-labeler"]
    assert of_kind("StatefulSet") == of_kind("StatefulSet", "http.enabled=true")


def test_only_its_own_service_selects_the_gateway():
    labels = of_kind("Deployment", EVERYTHING)[0]["spec"]["template"]["metadata"]["labels"]
    selecting = [
        (each["kind"], each["metadata"]["name"])
        for each in rendered(EVERYTHING)
        if (selector := each.get("spec", {}).get("selector"))
        and selector.get("matchLabels", selector).items() <= labels.items()
    ]
    assert selecting == [("Service", "raftkv-http"), ("Deployment", "raftkv-http")]


@pytest.mark.parametrize(
    ("values", "files"),
    [
        ("tls.enabled=false", []),
        ("tls.enabled=true", ["ca.pem"]),
        ("tls.enabled=true,settings.tls_clients=require", ["ca.pem", "tls.pem", "tls.key"]),
    ],
)
def test_gateway_gets_only_the_files_of_a_client(values, files):
    pod = of_kind("Deployment", f"http.enabled=true,{values}")[0]["spec"]["template"]["spec"]
    assert pod["automountServiceAccountToken"] is False
    assert set(secure_files(pod)) == set(files)
    assert [each.rpartition("/")[2] for each in pod["containers"][0]["args"] if each.startswith("--tls-")] == files


def test_gateway_accepts_its_arguments_and_the_names_of_its_service():
    (container,) = of_kind("Deployment", EVERYTHING)[0]["spec"]["template"]["spec"]["containers"]
    values = http.make_context("http", container["args"][1:]).params
    names = [f"raftkv-http{suffix}" for suffix in ("", ".raftkv", ".raftkv.svc", ".raftkv.svc.cluster.local")]
    assert values["hosts"] == (",".join([*names, "kv.example.com"]),)
    assert values["https_cert"] == "/etc/raftkv/https/tls.crt"
    for probe in ("livenessProbe", "readinessProbe"):
        assert container[probe]["httpGet"] == {"path": "/livez", "port": "https", "scheme": "HTTPS"}


@pytest.mark.parametrize(
    ("values", "ports"),
    [
        ("nodes=3", {7080: "https tls", 7443: "https tls"}),
        ("tls.stage=require", {7080: "https tls", 7443: "https tls"}),
        ("http.insecure=true", {7080: "insecure tls", 7443: "https tls"}),
        ("tls.stage=accept", {7080: "insecure", 7443: "https insecure tls"}),
        ("tls.stage=accept,http.httpsSecret=web", {7080: "https insecure", 7443: "https insecure"}),
        ("tls.enabled=false", {7080: "insecure"}),
        ("tls.enabled=false,http.httpsSecret=web", {7080: "https insecure"}),
    ],
)
def test_each_port_of_the_gateway_has_https_unless_the_values_keep_it_plain(values, ports):
    values = f"http.enabled=true,{values}"
    containers = named("Deployment", "raftkv-http", values)["spec"]["template"]["spec"]["containers"]
    features = {}
    for container in containers:
        options = http.make_context("http", container["args"][1:]).params
        has = {"https": options["https_cert"], "insecure": variables_of(container), "tls": options["tls_ca"]}
        (port,) = container["ports"]
        assert options["listen"].endswith(f":{port['containerPort']}")
        features |= dict.fromkeys(port.values(), " ".join(name for name in has if has[name]))
    service = named("Service", "raftkv-http", values)["spec"]["ports"]
    assert {each["port"]: features[each.get("targetPort", each["port"])] for each in service} == ports
