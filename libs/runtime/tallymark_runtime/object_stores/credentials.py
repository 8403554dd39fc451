"""Finds credentials for bucket URLs that contain none, and returns them as `obstore` client settings.

The client finds most credentials itself. This module adds those that `obstore` doesn't support: AWS profiles,
Google's workload identity federation, Azure certificates and the Azure CLI login. Each library is imported
only if its credentials are present. No function here contacts Google or Azure: the client does that on its
first request.
"""

from __future__ import annotations

import json
import os
import shutil
import warnings
from datetime import timedelta
from pathlib import Path
from typing import Any, Final

_KEPT: Final = timedelta(minutes=5)  # `boto3` hands out no credentials that expire sooner
_GOOGLE_KNOWN: Final = ("service_account", "authorized_user")  # the types of files that `obstore` reads
_GOOGLE_SCOPE: Final = "https://www.googleapis.com/auth/cloud-platform"


def aws_credentials() -> dict[str, Any]:
    """Return credentials as the AWS command line finds them. A public bucket takes none.

    Raises:
        ValueError: the settings of the AWS command line make no sense, such as a profile that is missing.
    """
    if os.environ.get("AWS_ACCESS_KEY_ID"):
        return {}
    import boto3
    from botocore.exceptions import BotoCoreError
    from obstore.auth.boto3 import Boto3CredentialProvider

    try:
        session = boto3.Session()
        if session.get_credentials() is None:
            return {"skip_signature": True}
        return {"credential_provider": Boto3CredentialProvider(session, ttl=_KEPT)}
    except BotoCoreError as error:
        raise ValueError(str(error)) from None


def google_credentials() -> dict[str, Any]:
    """Return credentials from Google's file of credentials, if `obstore` can't read its type.

    Raises:
        OSError: the file that GOOGLE_APPLICATION_CREDENTIALS names can't be read.
        ValueError: the file has no credentials.
    """
    named = os.environ.get("GOOGLE_APPLICATION_CREDENTIALS")
    if named and named.lstrip().startswith("{"):  # the error for a missing file would print the key
        raise ValueError(
            "GOOGLE_APPLICATION_CREDENTIALS names a file: put the key itself into GOOGLE_SERVICE_ACCOUNT_KEY"
        )
    path = Path(named) if named else _home() / ".config/gcloud/application_default_credentials.json"
    if not named and not path.is_file():
        return {}
    try:
        kind = json.loads(path.read_bytes())["type"]
    except ValueError, LookupError, TypeError:
        raise ValueError(f"the file {path} has no Google credentials") from None
    if kind in _GOOGLE_KNOWN:
        return {}

    import google.auth
    from google.auth.credentials import with_scopes_if_required
    from google.auth.exceptions import GoogleAuthError
    from obstore.auth.google import GoogleCredentialProvider

    try:
        with warnings.catch_warnings():
            # `google-auth` warns of files from strangers. The operator chose this file.
            warnings.simplefilter("ignore", DeprecationWarning)
            # With scopes, this call would ask Google for the name of the project.
            credentials, _ = google.auth.load_credentials_from_file(str(path))
    except (GoogleAuthError, ValueError) as error:
        raise ValueError(f"the file {path} has no Google credentials: {error}") from None
    return {
        "credential_provider": GoogleCredentialProvider(with_scopes_if_required(credentials, [_GOOGLE_SCOPE]))
    }


def azure_certificate() -> dict[str, Any]:
    """Return the certificate that the environment names for an Azure application, unless it has a secret too.

    Raises:
        OSError: the certificate can't be read.
        ValueError: the file has no certificate with its key.
    """
    names = ("AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_CERTIFICATE_PATH")
    tenant, client, path = (os.environ.get(name, "") for name in names)
    if not (tenant and client and path) or os.environ.get("AZURE_CLIENT_SECRET"):
        return {}
    from azure.identity import CertificateCredential
    from obstore.auth.azure import AzureCredentialProvider

    return {"credential_provider": AzureCredentialProvider(CertificateCredential(tenant, client, path))}


def azure_login() -> dict[str, Any]:
    """Return the login of Azure's command line, if there is one.

    The client prefers credentials in the environment to this login, and this login to the machine's identity.
    """
    profile = Path(os.environ.get("AZURE_CONFIG_DIR") or _home() / ".azure") / "azureProfile.json"
    try:
        # The command line begins the file with a byte order mark, and leaves it without subscriptions at a
        # logout.
        has_login = bool(json.loads(profile.read_text("utf-8-sig"))["subscriptions"])
    except OSError, ValueError, LookupError, TypeError:
        return {}
    return {"use_azure_cli": True} if has_login and shutil.which("az") else {}


def _home() -> Path:
    try:
        return Path.home()
    except RuntimeError:  # a container may run under a number without a user
        return Path("/")
