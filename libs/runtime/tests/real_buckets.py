"""MinIO and Azurite on loopback, with made-up credentials. `make object-stores` installs them."""

import base64
import contextlib
import hmac
import itertools
import json
import os
import shutil
import socket
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path
from urllib.parse import urlencode

TOOLS = Path(__file__).parents[3] / ".tools"
KEY, SECRET = "made-up", "made-up-secret"
DOMAIN = "minio.localhost"  # of MinIO's virtual hosts
_LOOKS_MAX = 1_200  # at a server that starts, ten in a second
_STARTS_MAX = 3  # another process may take the port before the server does
_numbers = itertools.count()


def _send(method, url, **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    opener.open(urllib.request.Request(url, method=method, headers=headers), timeout=30).close()


@contextlib.contextmanager
def _running(program, options, variables, ready_path):
    """Run a server in a folder of its own, and yield its port. `options` may have `{port}`."""
    folders = [TOOLS / "minio/bin", TOOLS / "azurite/node_modules/.bin", os.environ["PATH"]]
    found = shutil.which(program, path=os.pathsep.join(map(str, folders)))
    assert found, f"{program} is not installed: run `make object-stores`"
    for _ in range(_STARTS_MAX):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        with tempfile.TemporaryDirectory(prefix="tallymark-bucket-") as folder:
            log = Path(folder, "log")
            with log.open("wb") as output:
                process = subprocess.Popen(
                    [found, *options.format(port=port).split()],
                    cwd=folder,
                    env={"HOME": folder, "PATH": os.environ["PATH"], **variables},
                    stdout=output,
                    stderr=output,
                )
            try:
                if _wait_ready(process, f"http://127.0.0.1:{port}{ready_path}"):
                    yield port
                    return
                said = log.read_text()
            finally:
                process.kill()
                process.wait()
    raise AssertionError(f"{program} didn't start: {said[-2_000:]}")


def _wait_ready(process, url):
    for _ in range(_LOOKS_MAX):
        if process.poll() is not None:
            break
        try:
            _send("GET", url)
        except urllib.error.HTTPError as error:
            error.close()
        except OSError:
            pass
        else:
            return True
        time.sleep(0.1)
    return False


class Minio:
    """A running MinIO. `s3` is Amazon's own client for it."""

    def __init__(self, port):
        self.port, self.endpoint = port, f"http://127.0.0.1:{port}"
        self.s3 = self._client("s3")

    @classmethod
    @contextlib.contextmanager
    def running(cls):
        variables = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET, "MINIO_DOMAIN": DOMAIN}
        variables |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        options = "server data --quiet --address 127.0.0.1:{port}"
        with _running("minio", options, variables, "/minio/health/cluster") as port:
            made = cls(port)
            with contextlib.closing(made.s3):
                yield made

    def _client(self, service):
        import boto3

        session = boto3.Session(KEY, SECRET, region_name="us-east-1")
        return session.client(service, endpoint_url=self.endpoint)

    def new_bucket(self, *, is_locked=False):
        """Create a bucket, and return its name. A locked bucket retains every version for a day."""
        name = f"bucket-{next(_numbers)}"
        self.s3.create_bucket(Bucket=name, ObjectLockEnabledForBucket=is_locked)
        if is_locked:
            rule = {"DefaultRetention": {"Mode": "COMPLIANCE", "Days": 1}}
            lock = {"ObjectLockEnabled": "Enabled", "Rule": rule}
            self.s3.put_object_lock_configuration(Bucket=name, ObjectLockConfiguration=lock)
        return name

    def url(self, bucket, folder="folder", *, user=f"{KEY}:{SECRET}@"):
        return f"s3://{user}{bucket}/{folder}?region=us-east-1&endpoint_override={self.endpoint}"

    def folder_key(self, bucket, folder="folder"):
        """Return the variables of a temporary key that has the manual's rights, for one folder alone."""
        rights = ["s3:GetObject", "s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
        using = {"Effect": "Allow", "Action": rights, "Resource": f"arn:aws:s3:::{bucket}/{folder}/*"}
        listing = {"Effect": "Allow", "Action": "s3:ListBucket", "Resource": f"arn:aws:s3:::{bucket}"}
        listing["Condition"] = {"StringLike": {"s3:prefix": f"{folder}/*"}}
        policy = json.dumps({"Version": "2012-10-17", "Statement": [using, listing]})
        with contextlib.closing(self._client("sts")) as sts:
            role = "arn:minio:iam:::role/unused"
            key = sts.assume_role(RoleArn=role, RoleSessionName="test", Policy=policy)["Credentials"]
        return {
            "AWS_ACCESS_KEY_ID": key["AccessKeyId"],
            "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"],
            "AWS_SESSION_TOKEN": key["SessionToken"],
        }


class Azurite:
    """A running Azurite, with one storage account."""

    _KEY = base64.b64encode(SECRET.encode().ljust(15)).decode()

    def __init__(self, port):
        self.port = port

    @classmethod
    @contextlib.contextmanager
    def running(cls):
        options = "--blobHost 127.0.0.1 --blobPort {port} --silent --disableTelemetry --inMemoryPersistence"
        variables = {"AZURITE_ACCOUNTS": f"account:{cls._KEY}"}
        with _running("azurite-blob", options, variables, f"/account?comp=list&{cls._signature()}") as port:
            yield cls(port)

    @staticmethod
    def _signature():
        """Return a shared access signature for the whole account."""
        fields = {"sp": "rwdlc", "ss": "b", "srt": "sco", "se": "2999-01-01T00:00:00Z", "sv": "2020-12-06"}
        text = "account\n{sp}\n{ss}\n{srt}\n\n{se}\n\n\n{sv}\n\n".format(**fields)
        digest = hmac.digest(base64.b64decode(Azurite._KEY), text.encode(), "sha256")
        return urlencode(fields | {"sig": base64.b64encode(digest)})

    def _put(self, path, **headers):
        _send("PUT", f"http://127.0.0.1:{self.port}/account/{path}&{self._signature()}", **headers)

    def new_bucket(self):
        """Create a container, and return its name."""
        name = f"container-{next(_numbers)}"
        self._put(f"{name}?restype=container")
        return name

    def url(self, bucket, folder="folder"):
        return f"abfs://account:{self._KEY}@127.0.0.1:{self.port}/{bucket}/{folder}?enable_tls=false"

    def move_to_cold_storage(self, bucket, name, folder="folder"):
        self._put(f"{bucket}/{folder}/{name}?comp=tier", x_ms_access_tier="Archive")
