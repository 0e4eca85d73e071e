"""Java libraries from Maven Central, and Node packages from npm."""

from __future__ import annotations

import hashlib
import os
import ssl
import warnings
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import NoEncryption, pkcs12
from filelock import FileLock

from tests.support.installing.cache import CACHE, installed, run_installer
from tests.support.installing.programs import program

DEPENDENCY_PLUGIN = "org.apache.maven.plugins:maven-dependency-plugin:3.7.0"


def kafka_jars() -> Path:
    """Return the folder with Kafka's jars."""
    return maven_jars("kafka")


def maven_jars(name: str) -> Path:
    """Return the folder with the dependencies of `NAME-pom.xml` in this package."""
    pom = Path(__file__).with_name(f"{name}-pom.xml")
    digest = hashlib.sha256(pom.read_bytes()).hexdigest()[:8]

    def install(folder: Path) -> None:
        run_maven(name, "copy-dependencies", "--file", str(pom), f"-DoutputDirectory={folder}")

    return installed(f"{name}-{digest}", install)


def run_maven(subject: str, goal: str, *arguments: str) -> None:
    """Run a goal of Maven's dependency plugin."""
    command = [program("mvn", "java"), "--quiet", "--batch-mode", f"{DEPENDENCY_PLUGIN}:{goal}", *arguments]
    command += [f"-Dmaven.repo.local={CACHE}/downloads/maven", "-Daether.dependencyCollector.impl=bf"]

    java = Path(program("java", "java"))
    environment = {"JAVA_HOME": str(java.resolve().parents[1])} if java.is_relative_to(CACHE) else {}

    with FileLock(CACHE / "maven.lock"):  # concurrent downloads can corrupt the local repository
        run_installer(f"{subject} from Maven Central", [*command, *_trust_store_options()], **environment)


def _trust_store_options() -> list[str]:
    """Make Java trust the system's certificate authorities, which may include that of a company's proxy."""
    bundle = ssl.get_default_verify_paths().cafile or "/etc/ssl/certs/ca-certificates.crt"
    if not Path(bundle).exists():
        return []

    with warnings.catch_warnings(action="ignore"):  # some old roots violate RFC 5280
        certificates = x509.load_pem_x509_certificates(Path(bundle).read_bytes())
    entries = [pkcs12.PKCS12Certificate(entry, b"%d" % number) for number, entry in enumerate(certificates)]

    store = CACHE / "trust-store.p12"
    store.write_bytes(pkcs12.serialize_java_truststore(entries, NoEncryption()))
    return [f"-Djavax.net.ssl.trustStore={store}"]


def node_modules(package: str, version: str) -> Path:
    """Return a `node_modules` folder that has the package."""
    npm = Path(program("npm", "node"))

    def install(folder: Path) -> None:
        command = [npm, "install", "--ignore-scripts", "--no-audit", "--prefix", folder, f"{package}@{version}"]
        run_installer(f"{package} from npm", command, PATH=os.pathsep.join([str(npm.parent), *os.get_exec_path()]))

    return installed(f"{package.replace('/', '-')}-{version}", install) / "node_modules"
