"""Loads keys through botocore's chain of providers, names their source, and classifies its failures.

Invariants:
- Each load has a new session, because a session reads its files only once.
- botocore renews nothing by itself. It would fail requests ten minutes before their keys expire.
"""

import logging
import os
import re
from collections.abc import Callable
from typing import Any

import botocore.exceptions as boto_errors
from botocore.config import Config

from fs.storage.s3.credentials import Keys, KeySource, Outlook, SourceFailure
from fs.storage.s3.error_codes import S3Error, is_temporary

INSTANCE_ROLE = "iam-role"  # botocore's name of that provider
SERVICE_TIMEOUT_S = 10.0  # for STS and single sign-on
MAX_REASON = 300  # characters; a program may print a whole traceback
NO_SOURCE = (
    "set credentials in the environment, in ~/.aws/credentials (profile) or by an instance role"
)
_LASTING = (
    boto_errors.PartialCredentialsError,
    boto_errors.ConfigParseError,
    boto_errors.InvalidConfigError,
    boto_errors.ProfileNotFound,
    boto_errors.SSOError,
    boto_errors.LoginError,
)
# botocore has only a text for the failure of a container's endpoint
_SILENT_CONTAINER = re.compile(
    r"container-role: Error retrieving metadata: Received (error when|non 200 response (5..|408|429))"
)

# It logs a traceback for each failed load, whose cause is in our own error.
logging.getLogger("botocore.credentials").setLevel(logging.ERROR)


class _WatchedSession:
    """Notes the last HTTP status of the instance's metadata service. botocore reports each failure as "no role"."""

    def __init__(self, session: Any) -> None:
        self._session = session
        self.status: int | None = None  # None: it was not asked; 0: no answer

    def send(self, request: Any) -> Any:
        self.status = 0
        response = self._session.send(request)
        self.status = response.status_code
        return response


class CredentialChain:
    """The standard AWS chain. *make_session* returns a new session of botocore."""

    def __init__(self, make_session: Callable[[], Any]) -> None:
        self._make_session = make_session
        self._had_instance_role = False

    def load(self) -> Keys | SourceFailure:
        """Returns the keys of the first source that is configured, or its failure. Blocks."""
        source = KeySource("the AWS configuration", "check ~/.aws/config and the variables AWS_*")
        try:
            session = self._make_session()
            limits = {"connect_timeout": SERVICE_TIMEOUT_S, "read_timeout": SERVICE_TIMEOUT_S}
            session.set_default_client_config(Config(retries={"total_max_attempts": 1}, **limits))
            chain = session.get_component("credential_provider")
            fetcher = chain.get_provider(INSTANCE_ROLE)._role_fetcher
            metadata = fetcher._session = _WatchedSession(fetcher._session)
            for provider in chain.providers:
                source = _source_of(provider.METHOD, session)
                if provider.METHOD == "env":
                    # a file of variables with CRLF leaves a carriage return in each value
                    provider.environ = {name: text.strip() for name, text in os.environ.items()}
                    # S3 knows better: botocore refuses these keys by this machine's clock
                    provider.environ.pop("AWS_CREDENTIAL_EXPIRATION", None)
                if (credentials := provider.load()) is not None:
                    secrets = credentials.get_frozen_credentials()
                    self._had_instance_role = provider.METHOD == INSTANCE_ROLE
                    return Keys(secrets, source, getattr(credentials, "refresh_needed", _never))
        except Exception as error:  # providers raise errors of any type
            return _failure(source, _reason_of(error), _outlook_of(error))
        return self._without_role(source, metadata.status)

    def _without_role(self, source: KeySource, status: int | None) -> SourceFailure:
        """Explains why the last source of the chain has given no keys. *status*: as in _WatchedSession."""
        if status in (None, 404):  # the service is switched off, or the instance has no role
            return SourceFailure(f"no credentials found; {NO_SOURCE}", Outlook.LASTING)
        if status == 0 and not self._had_instance_role:  # most likely, this is no instance of EC2
            text = (
                f"no credentials found, and no metadata service of an instance answers; {NO_SOURCE}"
            )
            return SourceFailure(text, Outlook.UNKNOWN)
        if not status:
            return _failure(source, "its metadata service does not answer", Outlook.SILENT)
        is_busy = status != 200 and is_temporary(S3Error(status, "", ""))
        reason = f"its metadata service gives none (HTTP {status})"
        return _failure(source, reason, Outlook.SILENT if is_busy else Outlook.UNKNOWN)


def _never() -> bool:
    return False


def _failure(source: KeySource, reason: str, outlook: Outlook) -> SourceFailure:
    text = f"cannot get credentials from {source.name}: {reason}"
    return SourceFailure(text if outlook is Outlook.SILENT else f"{text}; {source.remedy}", outlook)


def _reason_of(error: Exception) -> str:
    """Returns one line."""
    if isinstance(error, RuntimeError) and "still expired" in str(error):
        return "it gives expired keys"
    if "Invalid header value" in str(error):  # the text would show a token
        return "a token contains a line break"
    text = str(error)
    if isinstance(error, boto_errors.CredentialRetrievalError):
        text = error.kwargs["error_msg"] or "it has failed without a message"
    elif isinstance(error, KeyError | AttributeError | TypeError | ValueError):
        text = f"invalid answer or setting ({text})"
    return " ".join(text.split())[-MAX_REASON:].rstrip(".")


def _outlook_of(error: Exception) -> Outlook:
    if isinstance(error, _LASTING):
        return Outlook.LASTING
    if isinstance(error, boto_errors.ClientError):  # of STS, or of single sign-on
        code = error.response.get("Error", {}).get("Code") or ""
        status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
        is_silent = code == "IDPCommunicationError" or is_temporary(S3Error(status, code, ""))
    elif isinstance(error, boto_errors.ConnectionError | boto_errors.HTTPClientError):
        is_silent = not isinstance(error, boto_errors.SSLError) and "Invalid header" not in str(
            error
        )
    else:
        is_silent = _SILENT_CONTAINER.search(str(error)) is not None
    return Outlook.SILENT if is_silent else Outlook.UNKNOWN


def _source_of(method: str, session: Any) -> KeySource:
    """Describes a provider. *method*: botocore's name for it."""
    name = session.get_config_variable("profile") or "default"
    profile, replace = f"profile {name}", "replace the keys in that file"
    match method:
        case "env":
            return KeySource(
                "the variable AWS_ACCESS_KEY_ID",
                "start again with valid keys, or with a profile or role, whose keys can be renewed",
                is_fixed=True,
            )
        case "shared-credentials-file":
            return KeySource(
                f"{profile} in {session.get_config_variable('credentials_file')}", replace
            )
        case "config-file":
            return KeySource(f"{profile} in {session.get_config_variable('config_file')}", replace)
        case "ec2-credentials-file":
            return KeySource("the file in AWS_CREDENTIAL_FILE", replace)
        case "boto-config":
            return KeySource(os.environ.get("BOTO_CONFIG", "/etc/boto.cfg or ~/.boto"), replace)
        case "custom-process":
            return KeySource(f"the credential_process of {profile}", "check that program")
        case "sso":
            return KeySource(
                f"single sign-on with {profile}", f"run `aws sso login --profile {name}`"
            )
        case "login":
            return KeySource(f"the login of {profile}", f"run `aws login --profile {name}`")
        case "assume-role":
            return KeySource(
                f"the role of {profile}", "check the role, and the keys that assume it"
            )
        case "assume-role-with-web-identity":
            return KeySource("the role of the web identity", "check the role and its token file")
        case "container-role":
            return KeySource("the container's endpoint", "check the role of the pod or task")
        case "iam-role":
            return KeySource("the role of the instance", "check that role")
    return KeySource(f"botocore's provider {method}", "renew them")
