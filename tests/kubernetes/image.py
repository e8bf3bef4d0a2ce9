"""Builds the container images for the guest without a container engine, as one archive for `ctr images import`.

Elanus's image takes its user, environment, entry point and command from deploy/Dockerfile, but holds only the package.
Python and the dependencies come from the guest's /usr, which `guest.py` mounts into every container, because importing
them as a layer takes minutes of emulated CPU.
"""

from __future__ import annotations

import hashlib
import io
import json
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from tests.support.certificates import Authority

ROOT = Path(__file__).resolve().parents[2]
GUEST_PYTHON = Path("/usr/local/bin/python3")
"""It has the version of this interpreter, so their bytecode is the same."""
PAUSE = "#include <unistd.h>\nint main(void) { for (;;) pause(); }"


def dockerfile_config() -> dict[str, Any]:
    """Return the image configuration that deploy/Dockerfile declares."""
    text = (ROOT / "deploy/Dockerfile").read_text().replace("\\\n", " ")
    declared = dict(re.findall(r"^(ENV|USER|STOPSIGNAL|ENTRYPOINT|CMD) (.*)$", text, re.M))
    return {
        "User": declared["USER"],
        "Env": declared["ENV"].replace("$PATH", "/usr/local/bin:/usr/bin").split(),
        "StopSignal": declared["STOPSIGNAL"],
        "Entrypoint": json.loads(declared["ENTRYPOINT"]),
        "Cmd": json.loads(declared["CMD"]),
    }


def install_elanus(root: Path, package: Path) -> None:
    """Create a root file system with `package` installed, and compiled, in the virtual environment /opt/elanus."""
    environment = root / "opt/elanus"
    (environment / "bin").mkdir(parents=True)
    (environment / "bin/python").symlink_to(GUEST_PYTHON)
    (environment / "pyvenv.cfg").write_text(f"home = {GUEST_PYTHON.parent}\ninclude-system-site-packages = true\n")
    packages = environment / f"lib/python{sysconfig.get_python_version()}/site-packages"
    shutil.copytree(package, packages / "elanus", ignore=shutil.ignore_patterns("__pycache__", "testing"))
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-s", root, "-p", "/", packages], check=True)
    module, function = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["scripts"]["elanus"].split(":")
    script = environment / "bin/elanus"
    script.write_text(f"#!/opt/elanus/bin/python\nfrom {module} import {function}\n{function}()\n")
    script.chmod(0o755)
    for name in ("bin", "lib", "lib64"):
        (root / name).symlink_to(f"usr/{name}")
    for name in ("etc/ssl/certs", "tmp", "usr"):
        (root / name).mkdir(parents=True)
    # The object store's client needs a certificate authority even for plain HTTP. Parsing all would take long here.
    shutil.copy(Authority(root.parent).certificate, root / "etc/ssl/certs/ca-certificates.crt")
    (root / "etc/passwd").write_text("elanus:x:10001:10001::/home/elanus:/usr/sbin/nologin\n")


def build_archive(directory: Path, packages: Mapping[str, Path]) -> bytes:
    """Return an archive with `pause:1`, and `elanus:TAG` for each tag's package directory."""
    (directory / "pause").mkdir()
    subprocess.run(
        ["gcc", "-static", "-Os", "-xc", "-o", directory / "pause/pause", "-"], input=PAUSE.encode(), check=True
    )
    images = {"pause:1": (directory / "pause", {"User": "65535", "Entrypoint": ["/pause"]})}
    for tag, package in packages.items():
        install_elanus(directory / tag, package)
        images[f"elanus:{tag}"] = directory / tag, dockerfile_config()
    files, manifest = {}, []
    for number, (name, (root, config)) in enumerate(images.items()):
        layer = subprocess.run(["tar", "--numeric-owner", "-cC", root, "."], capture_output=True, check=True).stdout
        rootfs = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
        description = {"architecture": "amd64", "os": "linux", "config": config, "rootfs": rootfs}
        files |= {f"{number}/layer.tar": layer, f"{number}.json": json.dumps(description).encode()}
        manifest.append({"Config": f"{number}.json", "RepoTags": [name], "Layers": [f"{number}/layer.tar"]})
    files["manifest.json"] = json.dumps(manifest).encode()
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()
