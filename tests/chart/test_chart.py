"""Tests the Helm chart without Kubernetes. Run it with `scripts/check.sh chart`."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path
from typing import Any

import yaml
from harness import Object, Refused, as_running, as_uninstalled, render, render_live

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/synod"
RELEASED = "0d484502"
# The chart of 0.1.5, which ignored its alias.
WITHOUT_ALIASES = "78df88c6"
# With an existing Secret, Helm generates no keys.
BASE: Object = {"image": "synod:1", "tls": {"existingSecret": "keys"}}
MONITORED: Object = {"image": "synod:1", "serviceMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}}


def one(objects: list[Object], kind: str) -> Object:
    return next(it for it in objects if it["kind"] == kind)


def pod(objects: list[Object]) -> Any:
    return one(objects, "StatefulSet")["spec"]["template"]["spec"]


def server(objects: list[Object]) -> Any:
    return pod(objects)["containers"][0]


def allowances(objects: list[Object]) -> list[str]:
    """The servers' variables that switch a check off."""
    return [it["name"] for it in server(objects)["env"] if it["name"].startswith("SYNOD_ALLOW_")]


def mounts(container: Object) -> dict[str, bool]:
    """Whether each of a container's mount points is read-only."""
    return {it["mountPath"]: it.get("readOnly", False) for it in container["volumeMounts"]}


def secret(name: str, *files: str) -> Object:
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "data": dict.fromkeys(files, "eA==")}


def identity(objects: list[Object]) -> Object:
    """The names of the lasting objects, with the fields that an upgrade must not change."""
    fixed = ["selector", "serviceName", "podManagementPolicy", "volumeClaimTemplates", "ordinals", "clusterIP"]
    found: Object = {
        f"{it['kind']}/{it['metadata']['name']}": [it.get("spec", {}).get(field) for field in fixed]
        for it in objects if it["kind"] != "Job"
    }
    found["members"] = re.findall(r"^name = .*|address = .*", one(objects, "ConfigMap")["data"]["cluster.toml"])
    return found


class ChartTest(unittest.TestCase):
    def setUp(self) -> None:
        self.folder = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.folder)
        # Helm must not find the user's own cluster.
        os.environ["KUBECONFIG"] = str(self.folder / "kubeconfig")

    def released(self, commit: str = RELEASED) -> Path:
        chart = self.folder / commit
        chart.mkdir(exist_ok=True)
        archive = subprocess.check_output(["git", "archive", f"{commit}:deploy/helm/synod"], cwd=ROOT)
        subprocess.run(["tar", "x", "-C", chart], input=archive, check=True)
        return chart

    def parent(self, chart: Path, *aliases: str) -> Path:
        parent = Path(tempfile.mkdtemp(dir=self.folder))
        shutil.copytree(chart, parent / "charts/synod")
        dependencies = [{"name": "synod", "version": "*", "alias": it, "condition": f"{it}.enabled"} for it in aliases]
        about = {"apiVersion": "v2", "name": "app", "version": "1.0.0", "dependencies": dependencies}
        (parent / "Chart.yaml").write_text(json.dumps(about))
        return parent

    def upgrade(self, live: list[Object], values: Object, chart: Path = CHART, release: str = "synod") -> list[Object]:
        return render_live(chart, live, self.folder, values, release, "--is-upgrade")

    def test_helm_finds_nothing_to_lint(self) -> None:
        values = "image=synod,backup.enabled=true,serviceMonitor.enabled=true,prometheusRule.enabled=true,quota=1Gi"
        subprocess.run(["helm", "lint", "--strict", "--quiet", CHART, "--set", values], check=True)

    def test_names_and_selectors_are_those_of_the_released_chart(self) -> None:
        values = {"image": "synod:1", "backup": {"enabled": True}, "serviceMonitor": {"enabled": True}, "tls": {"users": ["app"]}}
        for release in "synod", "prod", "my-synod-2":
            old, new = (render(chart, "-n", "space", values=values, release=release) for chart in (self.released(), CHART))
            self.assertEqual(identity(old), identity(new))

    def test_the_released_charts_values_are_enough_as_with_reuse_values(self) -> None:
        chart = self.folder / "reused"
        shutil.copytree(CHART, chart)
        for commit in RELEASED, WITHOUT_ALIASES:
            shutil.copy(self.released(commit) / "values.yaml", chart)
            self.assertEqual(render(chart, values=BASE), render(CHART, values=BASE))

    def test_every_object_names_its_namespace_and_awkward_names_stay_strings(self) -> None:
        values = {**MONITORED, "fullnameOverride": "no", "backup": {"enabled": True}, "quota": "1Gi"}
        for namespace, has_cert_manager in ("123", False), ("true", True), ("n" * 63, False):
            objects = render(CHART, "-n", namespace, values={**values, "tls": {"certManager": {"enabled": has_cert_manager}}})
            self.assertEqual({it["metadata"]["namespace"] for it in objects}, {namespace})
            self.assertTrue(all(it["metadata"]["name"].startswith("no") for it in objects))

    def test_a_parent_uses_the_chart_under_an_alias_with_its_own_keys(self) -> None:
        own = {"enabled": True, "prefix": "/app", "timeout": 30, "service": {"port": 2379}}
        values = {
            "global": {"imageRegistry": "mirror.test", "imagePullSecrets": ["pull"], "storageClass": "fast", "other": 1},
            "etcd": {**own, "image": {"repository": "synod", "tag": "1"}, "tls": {"plaintextClients": True}},
        }
        objects = render(self.parent(CHART, "etcd"), values=values, release="shop")

        self.assertEqual(one(objects, "Service")["metadata"]["name"], "shop-etcd")
        self.assertEqual(server(objects)["image"], "mirror.test/synod:1")
        self.assertEqual(pod(objects)["imagePullSecrets"], [{"name": "pull"}])
        self.assertEqual(one(objects, "StatefulSet")["spec"]["volumeClaimTemplates"][0]["spec"]["storageClassName"], "fast")
        self.assertIn("--gateway=http://[::]:2379", server(objects)["command"])
        self.assertIn('tls = "."', one(objects, "ConfigMap")["data"]["cluster.toml"])

    def test_two_aliases_share_no_name_or_selector(self) -> None:
        values = {"image": "synod:1", "tls": {"certManager": {"enabled": True}}}
        objects = render(self.parent(CHART, "etcd", "locks"), values={"etcd": values, "locks": values})
        self.assertEqual(len({(it["kind"], it["metadata"]["name"]) for it in objects}), len(objects))
        self.assertEqual(len({str(it["spec"]["selector"]) for it in objects if it["kind"] == "StatefulSet"}), 2)

    def test_wrong_values_are_refused(self) -> None:
        cases: list[tuple[Object, str]] = [
            ({"image": ""}, "no image is set"),
            ({"replicas": 3}, '"replicas" is unknown'),
            ({"image": {"repositry": "synod"}}, "repositry"),
            ({"tls": {"plaintextClient": True}}, "plaintextClient"),
            ({"members": 2}, "members"),
            ({"quota": "2 gigs"}, "quota"),
            ({"service": {"port": 2380}}, "port"),
            ({"fullnameOverride": "Upper"}, "is invalid"),
            ({"podLabels": {"app.kubernetes.io/name": "x"}}, "selectors depend on it"),
            ({"tls": {"plaintextClients": True, "gatewaySecret": "x"}}, "would protect nothing"),
            ({"tls": {"allowAnonymousClients": True}}, "needs tls.gatewaySecret"),
            ({"tls": {"existingSecret": "x", "users": ["app"]}}, "has no CA"),
            ({"tls": {"certManager": {"issuerRef": {"name": "x"}}}}, "would have no effect"),
            ({"serviceMonitor": {"enabled": True}}, "no client certificate"),
            ({"prometheusRule": {"enabled": True}}, "needs the ServiceMonitor"),
            ({"restore": {"piped": True, "claim": "x"}}, "only one source"),
            ({"restore": {"claim": "x", "download": {"image": "x"}}}, "only one source"),
            ({"restore": {"download": {"args": ["x"]}}}, "image"),
            ({"backup": {"enabled": True, "ephemeral": True}}, "would discard"),
            ({"backup": {"enabled": True, "ephemeral": True, "existingClaim": "x", "upload": {"image": "x"}}}, "uses no claim"),
        ]
        for values, reason in cases:
            with self.subTest(values), self.assertRaisesRegex(Refused, reason):
                render(CHART, values={**BASE, **values})

    def test_near_misses_are_refused_under_a_parent_too(self) -> None:
        for key in "member", "fullNameOverride", "pod_labels":
            with self.subTest(key), self.assertRaisesRegex(Refused, "is unknown"):
                render(self.parent(CHART, "etcd"), values={"etcd": {**BASE, key: 1}})

    def test_another_charts_request_for_protection_is_refused_unless_it_is_listed_as_ignored(self) -> None:
        parent = self.parent(CHART, "etcd")
        requests = [
            "etcd.auth.rbac.create=true", "etcd.auth.rbac.rootPassword=pw", "etcd.auth.rbac.existingSecret=s",
            "etcd.auth.rbac.allowNoneAuthentication=false", "etcd.auth.token.enabled=true", "etcd.auth.token.privateKey.existingSecret=s",
            "etcd.auth.client.secureTransport=true", "etcd.auth.client.enableAuthentication=true", "etcd.auth.peer.useAutoTLS=true",
            "etcd.auth.tls.enabled=true", "etcd.networkPolicy.enabled=true", "etcd.networkPolicy.allowExternal=false",
            "etcd.existingSecret=s", "etcd.rootPassword=pw", "etcd.extraEnvVarsSecret=s", "etcd.configuration=client-cert-auth: true",
            "etcd.extraEnvVars[0].name=ETCD_ROOT_PASSWORD", "etcd.env.ETCD_CLIENT_CERT_AUTH=true", "global.etcd.auth.rbac.rootPassword=pw",
        ]
        values = {"etcd": {**BASE, "nameOverride": "etcd", "auth": {"rbac": {"enabled": False}}}}
        flags = [f"--set={it}" for it in requests]
        with self.assertRaisesRegex(Refused, "ask for protection") as refusal:
            render(parent, *flags, values=values)

        hinted = re.findall(r"etcd\.ignoredValues='\{(.*)\}'", str(refusal.exception))[0]
        self.assertEqual(set(hinted.split(",")), {re.split(r"[=\[]|\.ETCD_", it.removeprefix("etcd."))[0] for it in requests})
        render(parent, *flags, f"--set=etcd.ignoredValues={{{hinted}}}", values=values)
        render(parent, *flags[:3], "--set=etcd.ignoredValues={auth.rbac}", values=values)
        self.assertRaisesRegex(Refused, "no effect: auth.token.enabled\n", render, parent, *flags[:5], "--set=etcd.ignoredValues={auth.rbac}", values=values)

    def test_another_charts_values_that_ask_for_no_protection_change_nothing(self) -> None:
        plain = {"secureTransport": False, "useAutoTLS": False, "existingSecret": "", "certFilename": "cert.pem"}
        others = {
            "auth": {
                "rbac": {"create": False, "allowNoneAuthentication": True, "rootPassword": "", "existingSecretPasswordKey": "key"},
                "token": {"enabled": False, "type": "jwt", "privateKey": {"filename": "jwt.pem"}},
                "tls": {"enabled": False, "verify": True}, "client": plain, "peer": plain,
            },
            "networkPolicy": {"enabled": False, "allowExternal": False}, "usePasswordFiles": True, "replicaCount": 3, "password": "",
            "extraEnvVars": [{"name": "ALLOW_NONE_AUTHENTICATION", "value": "yes"}], "containerSecurityContext": {"enabled": True},
        }
        shared = {"security": {"allowInsecureImages": True}, "postgresql": {"auth": {"password": "pw"}}}
        parent, own = self.parent(CHART, "etcd"), {**BASE, "nameOverride": "etcd"}
        self.assertEqual(render(parent, values={"etcd": {**own, **others}, "global": shared}), render(parent, values={"etcd": own}))

    def test_a_gateway_secret_may_lack_its_ca_only_on_request(self) -> None:
        def install(files: list[str], values: Object, allows: bool = False) -> list[str]:
            tls = {**BASE["tls"], "gatewaySecret": "clients", "allowAnonymousClients": allows}
            return allowances(render_live(CHART, [secret("clients", *files)], self.folder, {**BASE, **values, "tls": tls}, "synod"))

        variable = "SYNOD_ALLOW_ANONYMOUS_CLIENTS"
        self.assertRaisesRegex(Refused, "has no ca.pem", install, ["gateway.pem", "ca.crt"], {})
        self.assertEqual(install(["gateway.pem", "ca.pem"], {}), [])
        self.assertEqual(install(["gateway.pem"], {}, allows=True), [variable])
        self.assertEqual(install(["gateway.pem"], {"env": {variable: 1}}), [variable])

    def test_only_the_charts_own_issuer_is_trusted_with_all_its_certificates(self) -> None:
        outside = {"enabled": True, "issuerRef": {"name": "company"}}
        cases: list[tuple[Object, bool]] = [
            ({"certManager": {"enabled": True}}, True),
            ({"certManager": outside}, False),
            ({"certManager": {"enabled": True}, "existingSecret": "x"}, False),
            ({"certManager": {**outside, "allowForeignCertificates": True}}, True),
        ]
        for tls, is_trusted in cases:
            found = allowances(render(CHART, values={**BASE, "tls": tls}))
            self.assertEqual(found, ["SYNOD_ALLOW_FOREIGN_CERTIFICATES"] if is_trusted else [])

    def test_an_outside_issuer_signs_a_users_namespace_too(self) -> None:
        tls = {"certManager": {"enabled": True, "issuerRef": {"name": "company"}}, "users": ["app"]}
        objects = render(CHART, "-n", "prod", values={**BASE, "tls": tls})
        names = next(it["spec"]["dnsNames"] for it in objects if it["metadata"]["name"] == "synod-user-app")
        self.assertEqual(names, ["app.client.synod.synod.internal", "user-of.synod-members.prod.svc"])

    def test_an_upgrade_that_may_lock_out_an_issuers_clients_needs_a_decision(self) -> None:
        outside = {"enabled": True, "issuerRef": {"name": "company"}}
        values = {**BASE, "tls": {"certManager": outside}}
        live = as_running(render(self.released(), values=values), "synod")
        self.assertRaisesRegex(Refused, "allowForeignCertificates=false", self.upgrade, live, values)

        self.upgrade(live, {**BASE, "tls": {"certManager": outside, "users": ["app"]}})
        self.upgrade(live, {**BASE, "tls": {"certManager": {**outside, "allowForeignCertificates": False}}})
        self.upgrade(as_running(render(CHART, values=values), "synod"), values)

    def test_the_chart_replaces_no_ca_that_is_in_use(self) -> None:
        live, own = as_running(render(CHART, values=BASE), "synod"), {"image": "synod:1", "tls": {"users": ["app"]}}
        self.assertRaisesRegex(Refused, "tls.existingSecret=keys", self.upgrade, live, own)
        self.upgrade(as_running(self.upgrade(live, {**own, "manualRollout": True}), "synod"), own)

        for left in "synod-tls", "synod-user-app":
            self.assertRaisesRegex(Refused, "synod-ca is missing", render_live, CHART, [secret(left, "ca.pem")], self.folder, own, "synod")

    def test_the_known_keys_are_those_of_the_schema(self) -> None:
        listed = (CHART / "templates/value-checks.yaml").read_text().partition("$known := list")[2].partition("}}")[0]
        schema = json.loads((CHART / "values.schema.json").read_text())
        self.assertEqual(sorted(re.findall(r"\w+", listed)), sorted(schema["properties"]))

    def test_pod_values_reach_the_servers_and_the_jobs(self) -> None:
        variable = {"name": "X", "valueFrom": {"secretKeyRef": {"name": "s", "key": "k"}}}
        volume, mount = {"name": "more", "emptyDir": {}}, {"name": "more", "mountPath": "/more"}
        objects = render(CHART, values={
            **BASE, "quota": "1Gi", "podLabels": {"a": "b"}, "podAnnotations": {"c": "d"}, "priorityClassName": "high",
            "openshift": True, "podSecurityContext": {"supplementalGroups": [7]}, "affinity": {"nodeAffinity": {"e": "f"}},
            "topologySpreadConstraints": [{"topologyKey": "zone"}], "service": {"type": "NodePort", "annotations": {"g": "h"}},
            "extraArgs": ["--log=debug"], "extraEnv": [variable], "extraVolumes": [volume], "extraVolumeMounts": [mount],
        })

        for template in (one(objects, kind)["spec"]["template"] for kind in ("StatefulSet", "Job")):
            metadata, spec = template["metadata"], template["spec"]
            self.assertEqual((metadata["labels"]["a"], metadata["annotations"]["c"], spec["priorityClassName"]), ("b", "d", "high"))
            self.assertEqual(spec["affinity"]["nodeAffinity"], {"e": "f"})
            self.assertEqual(set(spec["securityContext"]), {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile", "supplementalGroups"})

        self.assertIn("podAntiAffinity", pod(objects)["affinity"])
        self.assertEqual(pod(objects)["topologySpreadConstraints"][0]["labelSelector"], one(objects, "StatefulSet")["spec"]["selector"])
        self.assertEqual((server(objects)["args"], server(objects)["env"][-1]), (["--log=debug"], variable))
        self.assertEqual((pod(objects)["volumes"][-1], server(objects)["volumeMounts"][-1]), (volume, mount))
        service = one(objects, "Service")
        self.assertEqual((service["spec"]["type"], service["metadata"]["annotations"]), ("NodePort", {"g": "h"}))

    def test_only_an_explicit_quota_applies_to_an_existing_cluster(self) -> None:
        objects = render(CHART, values=BASE)
        self.assertIn({"name": "SYNOD_INITIAL_QUOTA_BYTES", "value": str(2 << 30)}, server(objects)["env"])
        self.assertNotIn("Job", [it["kind"] for it in objects])

        for quota, expected in ("1.5Gi", 3 << 29), ("500M", 500_000_000), (4 << 30, 4 << 30), ("off", 0), (False, 0), (0, 0):
            objects = render(CHART, values={**BASE, "quota": quota})
            self.assertEqual(one(objects, "Job")["spec"]["template"]["spec"]["containers"][0]["args"][-1], str(expected))
            self.assertIn({"name": "SYNOD_INITIAL_QUOTA_BYTES", "value": str(expected)}, server(objects)["env"])

    def test_pods_advertise_only_a_name_that_the_certificate_has(self) -> None:
        own, shared = "synod-$(SYNOD_ID).synod-members.default.svc:2379", "synod.default.svc:2379"
        for tls, url in [
            ({}, f"https://{own}"),
            ({"existingSecret": "x"}, f"https://{shared}"),
            ({"gatewaySecret": "x"}, f"https://{shared}"),
            ({"existingSecret": "x", "namesPods": True}, f"https://{own}"),
            ({"existingSecret": "x", "plaintextClients": True}, f"http://{own}"),
        ]:
            self.assertIn(f"--advertise-client-urls={url}", server(render(CHART, values={**BASE, "tls": tls}))["command"])

    def test_with_cert_manager_every_rendering_is_the_same_and_requests_its_secrets(self) -> None:
        values = {**MONITORED, "tls": {"certManager": {"enabled": True}}}
        objects = render(CHART, values=values)
        self.assertEqual(objects, render(CHART, values=values))

        requested = {it["spec"]["secretName"] for it in objects if it["kind"] == "Certificate"}
        used = set(re.findall(r'"secret": \{[^\]]*?(?:\], )?"name": "([^"]+)"', json.dumps(objects)))
        self.assertEqual(used, requested - {"synod-ca-cert"})

    def test_the_charts_alerts_are_the_shipped_ones(self) -> None:
        is_same = (CHART / "files/alerts.yml").read_bytes() == (ROOT / "deploy/metrics/alerts.yml").read_bytes()
        self.assertTrue(is_same, "\nhint: run `cp deploy/metrics/alerts.yml deploy/helm/synod/files/`")

    def test_a_releases_rules_alert_only_for_its_own_job(self) -> None:
        own, other = (render(CHART, "-n", namespace, values=MONITORED) for namespace in ("production", "staging"))
        jobs = [one(it, "ServiceMonitor")["spec"]["endpoints"][0]["relabelings"][0]["replacement"] for it in (own, other)]
        self.assertNotEqual(*jobs)

        question = {
            "expr": 'count by (job) (ALERTS{alertname="SynodNoLeader"})',
            "eval_time": "10m",
            "exp_samples": [{"labels": f'{{job="{jobs[0]}"}}', "value": 1}],
        }
        series = [{"series": f'up{{job="{job}", instance="{job}"}}', "values": "0+0x12"} for job in jobs]
        test = {"rule_files": ["rules.yml"], "tests": [{"interval": "1m", "input_series": series, "promql_expr_test": [question]}]}
        (self.folder / "rules.yml").write_text(yaml.dump(one(own, "PrometheusRule")["spec"]))
        (self.folder / "test.yml").write_text(yaml.dump(test))
        subprocess.run(["promtool", "test", "rules", "test.yml"], cwd=self.folder, check=True, stdout=subprocess.DEVNULL)

    def test_the_packaged_chart_defaults_to_the_published_image(self) -> None:
        version = yaml.safe_load((CHART / "Chart.yaml").read_text())["version"]
        package = [str(ROOT / "scripts/package-chart.sh"), "registry.test/owner/repo"]
        self.assertEqual(subprocess.run([*package, "9.9.9", self.folder], capture_output=True, check=False).returncode, 1)
        subprocess.run([*package, version, self.folder], check=True, stdout=subprocess.DEVNULL)

        mirror = {"global": {"imageRegistry": "mirror.test"}}
        cases: list[tuple[Object, str]] = [
            ({}, f"registry.test/owner/repo:{version}"),
            ({"image": {"tag": "next"}}, "registry.test/owner/repo:next"),
            ({"image": {"registry": "own.test", "digest": "sha256:0"}}, "own.test/owner/repo@sha256:0"),
            ({"image": {"repository": "own.test/synod"}}, f"own.test/synod:{version}"),
            (mirror, f"mirror.test/owner/repo:{version}"),
            ({**mirror, "image": {"repository": "own.test/synod"}}, f"mirror.test/synod:{version}"),
            ({**mirror, "image": "own.test/synod:1"}, "own.test/synod:1"),
        ]
        for values, image in cases:
            objects = render(self.folder / f"synod-{version}.tgz", values={"tls": BASE["tls"], **values})
            self.assertEqual(server(objects)["image"], image)

    def test_an_upgrade_is_refused_only_if_its_rollout_would_lose_the_quorum(self) -> None:
        for members, unready, change, is_refused in [
            (3, (), {"image": "synod:2"}, False),
            (3, (1,), {"image": "synod:2"}, True),
            (3, (2,), {"image": "synod:2"}, True),
            (3, (3,), {"image": "synod:2"}, False),
            (3, (1, 2, 3), {"image": "synod:2"}, False),
            (3, (1,), {"image": "synod:2", "manualRollout": True}, False),
            (3, (1,), {"service": {"type": "NodePort"}}, False),
            (5, (1,), {"image": "synod:2"}, False),
            (5, (1, 4), {"image": "synod:2"}, True),
            (1, (), {"image": "synod:2"}, False),
        ]:
            with self.subTest(members=members, unready=unready, change=change):
                values = {**BASE, "members": members}
                live = as_running(render(CHART, values=values), "synod", unready)
                if is_refused:
                    self.assertRaisesRegex(Refused, "lose its quorum", self.upgrade, live, {**values, **change})
                else:
                    self.upgrade(live, {**values, **change})

    def test_an_upgrade_that_would_change_names_or_selectors_is_refused(self) -> None:
        live = as_running(render(self.released(), values=BASE), "synod")
        self.upgrade(live, BASE)
        self.assertRaisesRegex(Refused, "would rename", self.upgrade, live, {**BASE, "fullnameOverride": "other"})
        self.assertRaisesRegex(Refused, "the selector", self.upgrade, live, {**BASE, "fullnameOverride": "synod", "nameOverride": "x"})
        switched = {**BASE, "tls": {"certManager": {"enabled": True}}}
        self.assertRaisesRegex(Refused, "wouldn't trust each other", self.upgrade, live, switched)

    def test_a_released_subchart_keeps_its_names_by_the_refusals_hint(self) -> None:
        old = render(self.parent(self.released(WITHOUT_ALIASES), "etcd"), values={"etcd": BASE}, release="shop")
        live, parent = as_running(old, "shop"), self.parent(CHART, "etcd")
        with self.assertRaisesRegex(Refused, "would rename") as refusal:
            self.upgrade(live, {"etcd": BASE}, parent, "shop")

        hinted = dict(re.findall(r"--set etcd\.(\w+Override)=(\S+)", str(refusal.exception)))
        values = {"etcd": {**BASE, **hinted}, "global": {"storageClass": "new"}}
        self.assertEqual(identity(self.upgrade(live, values, parent, "shop")), identity(old))

    def test_confirming_an_additional_cluster_allows_no_later_rename(self) -> None:
        live = as_running(render(CHART, values=BASE), "synod")
        values = {**BASE, "fullnameOverride": "second", "additionalCluster": "second"}
        self.upgrade(live, values)
        self.assertRaisesRegex(Refused, "would rename", self.upgrade, live, {**values, "fullnameOverride": "third"})

    def test_without_lookup_a_subchart_that_may_be_released_must_choose_its_name(self) -> None:
        old, parent = render(self.parent(self.released(WITHOUT_ALIASES), "etcd"), values={"etcd": BASE}, release="shop"), self.parent(CHART, "etcd")
        with self.assertRaisesRegex(Refused, "etcd.nameOverride=synod .*etcd.nameOverride=etcd"):
            render(parent, values={"etcd": BASE}, release="shop")

        kept, new = (render(parent, values={"etcd": {**BASE, "nameOverride": it}}, release="shop") for it in ("synod", "etcd"))
        self.assertEqual(identity(kept), identity(old))
        self.assertEqual(identity(render_live(parent, [], self.folder, {"etcd": BASE}, "shop")), identity(new))

    def test_a_rename_is_refused_while_only_the_volumes_exist(self) -> None:
        left, renamed = as_uninstalled(render(CHART, values=BASE), "synod"), {**BASE, "fullnameOverride": "other"}
        for flags in [], ["--is-upgrade"]:
            with self.assertRaisesRegex(Refused, "would rename the cluster synod to other"):
                render_live(CHART, left, self.folder, renamed, "synod", *flags)

        # These are served: the same name, another release, deleted claims, and claims of another chart.
        render_live(CHART, left, self.folder, BASE, "synod")
        render_live(CHART, left, self.folder, BASE, "staging")
        for kind in "ConfigMap", "PersistentVolumeClaim":
            render_live(CHART, [it for it in left if it["kind"] == kind], self.folder, renamed, "synod")

    def test_another_charts_cluster_is_not_replaced(self) -> None:
        objects = render(CHART, values=BASE)
        running, left = as_running(objects, "synod"), as_uninstalled(objects, "synod")[1:]
        server(running)["command"] = ["etcd"]
        one(running, "StatefulSet")["spec"]["selector"]["matchLabels"]["app.kubernetes.io/name"] = "etcd"
        left[0]["metadata"]["labels"] = {"app.kubernetes.io/instance": "synod", "app.kubernetes.io/component": "etcd"}
        for live in running, left:
            self.assertRaisesRegex(Refused, "another chart", self.upgrade, live, BASE)
            self.upgrade(live, {**BASE, "fullnameOverride": "synod-synod"})

        # These are served: the claims of a running Synod, and a claim that its user has created in advance.
        self.upgrade(as_running(objects, "synod") + left, BASE)
        del left[0]["metadata"]["labels"]
        render_live(CHART, left, self.folder, BASE, "synod")

    def test_an_upgrade_cannot_change_the_size_of_the_claims(self) -> None:
        live = as_running(render(CHART, values=BASE), "synod")
        self.assertRaisesRegex(Refused, "storage.size=20Gi", self.upgrade, live, {**BASE, "storage": {"size": "30Gi"}})
        self.upgrade(live, {**BASE, "storage": {"size": "20480Mi"}})

    def test_a_hint_names_every_parent_chart(self) -> None:
        outer = Path(tempfile.mkdtemp(dir=self.folder))
        shutil.copytree(self.parent(CHART, "etcd"), outer / "charts/app")
        about = {"apiVersion": "v2", "name": "outer", "version": "1.0.0", "dependencies": [{"name": "app", "version": "*"}]}
        (outer / "Chart.yaml").write_text(json.dumps(about))
        with self.assertRaisesRegex(Refused, "--set app.etcd.nameOverride=synod"):
            render(outer, values={"app": {"etcd": BASE}})

    def test_a_claim_can_ignore_the_global_storage_class(self) -> None:
        for shared, own, expected in ("fast", "", "fast"), ("fast", "own", "own"), ("fast", "-", None), ("-", "", ""), ("", "", None):
            storage = {"storage": {"className": own}}
            objects = render(CHART, values={**BASE, **storage, "backup": {"enabled": True, **storage}, "global": {"storageClass": shared}})
            for claim in one(objects, "StatefulSet")["spec"]["volumeClaimTemplates"][0], one(objects, "PersistentVolumeClaim"):
                self.assertEqual(claim["spec"].get("storageClassName"), expected)

    def test_a_rollout_waits_for_dns_caches_through_the_readiness_probe(self) -> None:
        objects = render(CHART, values=BASE)
        self.assertNotIn("minReadySeconds", one(objects, "StatefulSet")["spec"])
        self.assertEqual(server(objects)["readinessProbe"]["initialDelaySeconds"], 30)

    def test_a_restore_skips_revisions_only_as_the_values_say(self) -> None:
        for bump, flags in (None, []), (0, ["--bump-revision", "0"]), (2 * 10**12, ["--bump-revision", "2000000000000"]):
            restore = {"claim": "old"} if bump is None else {"claim": "old", "bumpRevision": bump}
            job = one(render(CHART, values={**BASE, "restore": restore}), "Job")
            self.assertEqual(job["spec"]["template"]["spec"]["containers"][0]["args"], ["restore", *flags, "/backups/latest.backup"])

    def test_a_release_that_the_released_chart_restored_can_keep_its_values(self) -> None:
        values = {**BASE, "restore": {"claim": "old"}}
        live = as_running(render(self.released(), values=values), "synod")
        self.assertNotIn("Job", [it["kind"] for it in self.upgrade(live, values)])
        self.assertRaisesRegex(Refused, "running cluster", self.upgrade, live, {**BASE, "restore": {"claim": "other"}})

    def test_an_upload_follows_the_backup_and_its_failure_fails_the_job(self) -> None:
        volume, mount = {"name": "ca", "secret": {"secretName": "ca"}}, {"name": "ca", "mountPath": "/ca"}
        upload = {"image": "copy:1", "args": ["up"], "volumes": [volume], "volumeMounts": [mount]}
        objects = render(CHART, values={**BASE, "backup": {"enabled": True, "upload": upload}})
        job = one(objects, "CronJob")["spec"]["jobTemplate"]["spec"]
        spec = job["template"]["spec"]
        (first,), (second,) = spec["initContainers"], spec["containers"]

        self.assertEqual((first["args"][0], second["image"], second["args"]), ("backup", "copy:1", ["up"]))
        self.assertEqual(second["securityContext"], first["securityContext"])
        self.assertEqual((mounts(first)["/backups"], mounts(second)), (False, {"/tmp": False, "/backups": True, "/ca": False}))
        self.assertIn(volume, spec["volumes"])
        self.assertNotIn("volumes", second)
        rule = {"action": "FailJob", "onExitCodes": {"containerName": second["name"], "operator": "NotIn", "values": [0]}}
        self.assertEqual(job["podFailurePolicy"]["rules"], [rule])
        self.assertNotIn("copy:1", json.dumps(one(objects, "Job")), "a new, empty cluster must not upload at once")

    def test_an_ephemeral_backup_needs_no_claim(self) -> None:
        objects = render(CHART, values={**BASE, "backup": {"enabled": True, "ephemeral": True, "upload": {"image": "copy:1"}}})
        self.assertFalse({"PersistentVolumeClaim", "Job"} & {it["kind"] for it in objects})
        self.assertIn({"name": "backups", "emptyDir": {}}, one(objects, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"]["volumes"])

    def test_a_download_precedes_the_restore_until_the_hint_switches_it_off(self) -> None:
        download = {"image": "copy:1", "env": [{"name": "A", "value": "b"}], "securityContext": {"readOnlyRootFilesystem": False}}
        values = {**BASE, "restore": {"file": "older.backup", "download": download}}
        objects = render(CHART, values=values)
        spec = one(objects, "Job")["spec"]["template"]["spec"]
        (first,), (second,) = spec["initContainers"], spec["containers"]

        self.assertEqual(first["env"], [{"name": "BACKUP_FILE", "value": "older.backup"}, *download["env"]])
        self.assertEqual(first["securityContext"], download["securityContext"])
        self.assertEqual((mounts(first), mounts(second)["/backups"]), ({"/tmp": False, "/backups": False}, True))
        self.assertEqual(second["args"], ["restore", "/backups/older.backup"])
        self.assertIn({"name": "backups", "emptyDir": {}}, spec["volumes"])
        self.assertNotIn("--new-cluster", server(objects)["command"])

        plain = render(CHART, values=BASE)
        self.assertRaisesRegex(Refused, "add --set restore.download.image=\n", self.upgrade, as_running(plain, "synod"), values)
        self.assertEqual(render(CHART, "--set", "restore.download.image=", values=values), plain)


if __name__ == "__main__":
    unittest.main()
