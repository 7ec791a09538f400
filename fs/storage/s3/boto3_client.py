"""Single S3 requests; they use botocore, the core of boto3. The rest of boto3 is slow to import.

Invariants:
- boto3 does not retry. The caller retries, because it knows the deadline.
- Error answers are classified in fs.storage.s3.error_codes. Network errors are temporary. All other errors are wrong
  settings.
- The keys come from fs.storage.s3.credentials, which learns of each refusal. New keys work without a restart.
- If this machine's clock is wrong, requests are signed with the time of the service after the first refusal.
  botocore does not do that.
- If the service asks for a checksum (Object Lock), uploads have a Content-MD5 from then on.
- Small bodies are sent without waiting for "100 Continue", once the service is known not to be MinIO. That closes the
  connection if it refuses such a request, and the next one may fail.
- Large bodies over TLS are not signed (fs.storage.s3.body_checks).
"""

import contextlib
import copy
import functools
import logging
import os
import re
import socket
import time
from datetime import datetime
from email.utils import parsedate_to_datetime
from http.client import HTTPException, HTTPResponse
from typing import Any, cast

import botocore.auth
import botocore.credentials
import botocore.exceptions as boto_errors
import botocore.loaders
import botocore.session
from botocore.config import Config
from botocore.httpsession import get_cert_path
from botocore.parsers import ResponseParserError
from botocore.response import StreamingBody
from botocore.utils import get_environ_proxies, parse_timestamp
from urllib3.exceptions import HTTPError
from urllib3.util import parse_url

from fs.storage.base import (
    BodyReader,
    ObjectMissing,
    StoreError,
    StoreRefused,
    TransferDamaged,
    UploadMissing,
)
from fs.storage.cancellation import next_step
from fs.storage.s3.authorities import with_machine_authorities
from fs.storage.s3.body_checks import MIN_UNSIGNED_BYTES, BodyCheck, after_refusal, crc32_of, md5_of
from fs.storage.s3.credential_chain import CredentialChain
from fs.storage.s3.credentials import Credentials, Keys
from fs.storage.s3.error_codes import (
    EXPIRED,
    SKEWED,
    S3Error,
    explain,
    has_no_reason,
    kind_of,
    needs_checksum,
    needs_credentials,
)
from fs.storage.s3.options import S3Options

_RANGE = re.compile(r"bytes (\d+)-(\d+)/(\d+|\*)")
# Not allowed in XML 1.0: control characters except \t \n \r, and U+FFFE, U+FFFF; as characters or references.
_NOT_XML = re.compile(
    rb"[\x00-\x08\x0b\x0c\x0e-\x1f]|\xef\xbf[\xbe\xbf]"
    rb"|&#(?:x0*(?:[0-8bcef]|1[0-9a-f]|fff[ef])|0*(?:[0-8]|1[124-9]|2[0-9]|3[01]|6553[45]));",
    re.IGNORECASE,
)


def etag_text(etag: str) -> str:
    """Returns an ETag without its quotes and the prefix of weak ETags."""
    return etag.removeprefix("W/").strip('"')


def content_range(header: str | None, content_length: int | None) -> tuple[int, int]:
    """Returns (offset, length) of the bytes in an answer. Without the header it is the whole object."""
    match = _RANGE.fullmatch(header.strip()) if header else None
    if match is None:
        return 0, -1 if content_length is None else content_length
    first, last = int(match[1]), int(match[2])
    length = last - first + 1
    # -1 if the two headers contradict each other
    return first, length if content_length in (None, length) else -1


def parse_time(value: str | float) -> datetime:
    """Parses a time in an answer. botocore alone needs more for that than for the rest of a listing."""
    if isinstance(value, str) and value.endswith("Z"):
        with contextlib.suppress(ValueError):
            return datetime.fromisoformat(value)
    return cast(datetime, parse_timestamp(value))


def clean_xml(body: bytes) -> bytes:
    """Replaces the characters in *body* that an XML parser refuses."""
    try:
        body.decode()
    except UnicodeDecodeError:
        # Ceph 16 does not terminate long strings and sends the memory behind them
        body = body.decode(errors="replace").encode()
    return _NOT_XML.sub(b"?", body)


log = logging.getLogger("ckptfs.tier")

RECEIVE_BYTES = 1 << 20
AT_ONCE_BYTES = (
    64 << 10
)  # such a body fits into the socket's buffer, so an early refusal still arrives
_UNSIGNED = "CkptfsUnsigned"  # a parameter, and then a part of the context of its request
CLEANED = "CkptfsCleaned"  # set in answers that contained invalid XML characters

_TEMPORARY = (
    boto_errors.HTTPClientError,
    boto_errors.ConnectionError,
    boto_errors.IncompleteReadError,
    ResponseParserError,
    HTTPException,
    HTTPError,  # from botocore if the error answer to a GET is incomplete
    OSError,
)
_DAMAGED = (boto_errors.ChecksumError, boto_errors.FlexibleChecksumError)
# from botocore for unexpected answers
_INVALID_ANSWER = (KeyError, TypeError, AttributeError, IndexError)


class _ServerTimeAuth(botocore.auth.S3SigV4Auth):  # type: ignore[misc]
    """Signs requests with the time of the service: the local time plus the measured difference.

    Leaves out the body if the request says so.
    """

    def _should_sha256_sign_payload(self, request: Any) -> bool:
        return not request.context.get(_UNSIGNED) and super()._should_sha256_sign_payload(request)

    def _modify_request_before_signing(self, request: Any) -> None:
        server_s = time.time() + request.context["ckptfs_skew_s"]
        request.context["timestamp"] = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(server_s))
        super()._modify_request_before_signing(request)


# botocore finds signers by name in this table.
botocore.auth.AUTH_TYPE_MAPS["ckptfs-s3v4"] = _ServerTimeAuth


class _HeldKeys(botocore.credentials.Credentials):  # type: ignore[misc]
    """Gives botocore's signer the present keys. It is also the provider of itself."""

    def __init__(self, credentials: Credentials) -> None:
        super().__init__("", "", method="ckptfs")
        self._credentials = credentials

    def load_credentials(self) -> _HeldKeys:
        return self

    def get_frozen_credentials(self) -> object:
        return self._credentials.keys and self._credentials.keys.secrets


_LISTINGS = ("list_multipart_uploads", "list_objects_v2", "list_object_versions")


class S3Client:
    """Sends requests for the objects below *prefix* (empty, or ending in "/"), from any thread.

    Raises StoreRefused for invalid boto3 settings.
    """

    def __init__(self, bucket: str, prefix: str, options: S3Options) -> None:
        self.bucket = bucket
        self.prefix = prefix
        self.url = f"s3://{bucket}/{prefix}"
        self._options = options
        self._skew_s = 0.0
        self._sends_md5 = False
        self._may_be_minio = True
        self._last_url = ""
        self._checks: dict[str, BodyCheck] = {}  # by operation, if it is not the first form
        chain = CredentialChain(functools.partial(_session, options))
        self._credentials = Credentials(chain.load)
        self._client = self._make()

    def at(self, prefix: str) -> S3Client:
        """Returns a client for another prefix of the bucket."""
        other = copy.copy(self)
        other.prefix, other.url = prefix, f"s3://{self.bucket}/{prefix}"
        return other

    def next_hop(self) -> tuple[str, int] | None:
        """Connects to the service of the last request, or to its proxy. Returns the address that answers, if any."""
        with contextlib.suppress(OSError, ValueError):
            url = parse_url(self._last_url)
            if proxy := get_environ_proxies(self._client.meta.endpoint_url).get(url.scheme):
                url = parse_url(proxy)
            if url.host:
                target = url.host.strip("[]"), url.port or (443 if url.scheme == "https" else 80)
                with socket.create_connection(target, self._options.connect_timeout_s) as link:
                    return cast(tuple[str, int], link.getpeername()[:2])
        return None

    def call(
        self,
        operation: str,
        key: str,
        *,
        expects_missing: bool = False,
        check: BodyCheck | None = None,
        **parameters: Any,
    ) -> Any:
        """Sends one request about an object, or about all that begin with *key*. Returns the answer.

        *expects_missing*: any 404 means that the object is missing; the next request will notice a missing bucket.
        *check*: the form of the body, instead of the one that has worked so far.
        """
        body, keys = parameters.get("Body"), self._keys_for(operation, key)
        parameters["Prefix" if operation in _LISTINGS else "Key"] = self.prefix + key
        is_fallback, check = check is not None, check or self._check_of(operation, body)
        try:
            if body is not None and self._sends_md5:
                parameters["ContentMD5"] = md5_of(body)
            form: dict[str, object] = {} if check is BodyCheck.SIGNATURE else {_UNSIGNED: True}
            if body is not None and check is BodyCheck.CRC32:
                form["ChecksumCRC32"] = crc32_of(body)
            if isinstance(body, BodyReader):
                body.seek(0)
            result = getattr(self._client, operation)(Bucket=self.bucket, **parameters, **form)
        except StoreError as error:  # raised by the body while botocore read it for the signature
            raise type(error)(f"{self._describe(operation, key)}: {error}") from error
        except Exception as error:  # botocore raises errors of any type for unexpected answers
            if isinstance(error, boto_errors.ClientError):
                answer = _s3_error(error)
                if expects_missing and answer.status == 404:
                    raise ObjectMissing(f"{self.url}{key} does not exist") from error
                if operation == "head_object" and has_no_reason(answer):
                    return self._head_again(key)
                if needs_checksum(answer) and body is not None and "ContentMD5" not in parameters:
                    self._sends_md5 = True
                    return self.call(operation, key, **parameters)
                if following := after_refusal(check, answer):
                    return self.call(operation, key, check=following, **parameters)
            failed = self._convert_error(operation, key, error, keys)
            if isinstance(failed, ObjectMissing) and "UploadId" in parameters:
                raise UploadMissing(str(failed)) from error  # Ceph answers NoSuchKey
            raise failed from error
        self._credentials.note_success()
        headers = result.get("ResponseMetadata", {}).get("HTTPHeaders", {})
        self._may_be_minio = headers.get("server", "").startswith("MinIO")  # Ceph 16 gives no name
        if is_fallback or (check is BodyCheck.CRC32 and "ChecksumCRC32" not in result):
            self._remember(operation, check if is_fallback else BodyCheck.TLS)
        return result

    def _keys_for(self, operation: str, key: str) -> Keys:
        try:
            return self._credentials.for_request()
        except StoreError as error:
            raise type(error)(f"{self._describe(operation, key)}: {error}") from None

    def _check_of(self, operation: str, body: BodyReader | bytes | None) -> BodyCheck:
        options = self._options
        if body is None or len(body) < MIN_UNSIGNED_BYTES or options.sign_bodies:
            return BodyCheck.SIGNATURE
        has_tls = self._client.meta.endpoint_url.startswith("https://")
        # with "when_supported", botocore chooses the form
        if not has_tls or options.request_checksum_calculation != "when_required":
            return BodyCheck.SIGNATURE
        return self._checks.get(operation, BodyCheck.CRC32)

    def _remember(self, operation: str, check: BodyCheck) -> None:
        if self._checks.get(operation) not in (check, BodyCheck.SIGNATURE):
            self._checks[operation] = check
            action = self._describe(operation, "")
            log.info(
                "%s: the service ignores or refuses a CRC32 or unsigned bodies; they are now sent %s",
                action,
                check.value,
            )

    def receive(self, key: str, body: Any, view: memoryview) -> None:
        """Reads all of *view* from an answer's body. Raises StoreError, TransferDamaged."""
        # urllib3 would read into new bytes, and copy those while it holds the GIL
        raw = getattr(body, "_raw_stream", None) if type(body) is StreamingBody else None
        direct = getattr(raw, "_fp", None)
        source, position = direct if isinstance(direct, HTTPResponse) else body, 0
        try:
            while position < len(view):
                count = source.readinto(next_step(view[position : position + RECEIVE_BYTES]))
                if not count:
                    raise TransferDamaged(
                        f"reading {self.url}{key}: the connection was closed after {position}"
                        f" of {len(view)} bytes"
                    )
                position += count
            if raw is not None and isinstance(source, HTTPResponse) and source.isclosed():
                raw.release_conn()  # the whole answer is read, so the connection can be used again
        except Exception as error:
            raise self._convert_error("get_object", key, error, None) from error

    def _head_again(self, key: str) -> Any:
        """Sends a GET after a failed HEAD: only its answer says whether the bucket or the key is missing."""
        client, location = self._client, {"Bucket": self.bucket, "Key": self.prefix + key}
        keys = self._keys_for("head_object", key)
        try:
            client.get_object(**location, Range="bytes=0-0")["Body"].close()
        except Exception as error:
            failed = self._convert_error("head_object", key, error, keys)
            if not isinstance(failed, TransferDamaged):
                raise failed from error
        # the object exists: it was created meanwhile, or it is empty and has no byte 0
        try:
            return client.head_object(**location)
        except Exception as error:
            raise StoreError(
                f"{self.url}{key}: HEAD and GET give contradictory answers: {error}"
            ) from error

    def _describe(self, operation: str, key: str) -> str:
        """Returns the name of an operation as in AWS policies, and the URL of the object."""
        return f"{operation.title().replace('_', '')} {self.url}{key}"

    def _convert_error(
        self, operation: str, key: str, error: Exception, keys: Keys | None
    ) -> StoreError:
        """Returns the exception to raise for *error*. Loads credentials or the server time again if that may help.

        *keys*: those of the request; None if only the body of its answer has failed.
        """
        action = self._describe(operation, key)
        if isinstance(error, StoreError):
            return error
        if isinstance(error, boto_errors.ClientError):
            answer = _s3_error(error)
            if keys is not None and answer.code in EXPIRED:
                return self._credentials.after_expiry(keys, explain(action, answer))
            if keys is not None and needs_credentials(answer.code):
                return StoreRefused(
                    f"{explain(action, answer)}; {self._credentials.after_wrong(keys)}"
                )
            if answer.code == SKEWED:
                self._learn_server_time(error)
            return kind_of(answer, operation)(explain(action, answer))
        inner = getattr(error, "kwargs", {}).get("error")
        if isinstance(inner, StoreError):  # raised by the body and wrapped by botocore
            return type(inner)(f"{action}: {inner}")
        # the text of this error would show the keys
        if keys is not None and "Invalid header value" in str(error):
            hint = self._credentials.after_wrong(keys)
            return StoreRefused(f"{action}: a header contains a line break; {hint}")
        if isinstance(error, _DAMAGED):
            return TransferDamaged(f"{action}: {error}")
        if isinstance(error, _INVALID_ANSWER):
            return StoreError(f"{action}: invalid answer: {error!r}")
        if isinstance(error, boto_errors.SSLError) and "CERTIFICATE_VERIFY_FAILED" in str(error):
            return StoreRefused(
                f"{action}: {error}; if the service has a private certificate authority, set the option"
                " ca_bundle to the file with its certificate"
            )
        if isinstance(error, boto_errors.SSLError) and "WRONG_VERSION_NUMBER" in str(error):
            return StoreRefused(f"{action}: {error}; if the endpoint has no TLS, write http://")
        return (StoreError if isinstance(error, _TEMPORARY) else StoreRefused)(f"{action}: {error}")

    def _learn_server_time(self, error: Any) -> None:
        headers = error.response.get("ResponseMetadata", {}).get("HTTPHeaders", {})
        try:
            server_s = parsedate_to_datetime(headers["date"]).timestamp()
        except KeyError, ValueError, TypeError:
            return
        self._skew_s = server_s - time.time()
        log.warning(
            "this machine's clock is %+.0f s off that of %s; signing requests with the server's time",
            -self._skew_s,
            self.url,
        )

    def _make(self) -> Any:
        options = self._options
        config = Config(
            retries={"mode": "standard", "total_max_attempts": 1},
            connect_timeout=options.connect_timeout_s,
            read_timeout=options.read_timeout_s,
            max_pool_connections=options.max_connections,
            request_checksum_calculation=options.request_checksum_calculation,
            response_checksum_validation=options.response_checksum_validation,
            tcp_keepalive=True,
            s3=options.boto3_addressing(),
        )
        try:
            session = _session(options)
            session.register_component("credential_provider", _HeldKeys(self._credentials))
            client = session.create_client(
                "s3",
                endpoint_url=options.endpoint_url or None,
                verify=options.ca_bundle or None,
                config=config,
            )
        except Exception as error:
            text = f"cannot set up boto3 for {self.url}: {error}"
            if isinstance(error, boto_errors.ConfigParseError):
                text += "; check its syntax, and save it as UTF-8 without a byte order mark"
            raise StoreRefused(text) from error
        client.meta.events.register_first("provide-client-params.s3", _take_own_parameters)
        client.meta.events.register_last("before-call.s3", self._send_at_once)
        client.meta.events.register("before-send.s3", self._note_url)
        client.meta.events.register_first("choose-signer.s3", self._choose_signer)
        # botocore calls handlers with a "*" first, so this runs before its own handler "before-parse.s3.*"
        client.meta.events.register("before-parse.*.*", _clean_answer)
        return client

    def _note_url(self, request: Any, **_: Any) -> None:
        self._last_url = request.url

    def _send_at_once(self, params: dict[str, Any], **_: Any) -> None:
        """Saves a round trip: botocore asks for "100 Continue" before a body of any size."""
        is_small = isinstance(params["body"], BodyReader) and len(params["body"]) <= AT_ONCE_BYTES
        if is_small and not self._may_be_minio:
            params["headers"].pop("Expect", None)

    def _choose_signer(self, signature_version: Any, context: Any, **_: Any) -> str | None:
        if not (self._skew_s or context.get(_UNSIGNED)) or signature_version not in ("v4", "s3v4"):
            return None
        context["ckptfs_skew_s"] = self._skew_s
        return "ckptfs-s3v4"


def _take_own_parameters(params: dict[str, Any], context: dict[str, Any], **_: Any) -> None:
    context[_UNSIGNED] = params.pop(_UNSIGNED, False)


class _ModelLoader(botocore.loaders.Loader):  # type: ignore[misc]
    """Loads descriptions of APIs. botocore's own loader first searches the directories of all 400 services."""

    def list_available_services(self, type_name: str) -> list[str]:
        """Returns the names in the search paths. Loading a description that does not exist still fails."""
        directories = filter(os.path.isdir, self.search_paths)
        return sorted({name for directory in directories for name in os.listdir(directory)})


@functools.cache
def _loader(paths: str | None) -> Any:
    search_paths = botocore.loaders.create_loader(paths).search_paths
    return _ModelLoader(search_paths, include_default_search_paths=False)


def load_descriptions() -> None:
    """Reads the description of the S3 API in advance, which takes most of the time of a first client."""
    loader = _loader(os.environ.get("AWS_DATA_PATH"))
    with contextlib.suppress(boto_errors.BotoCoreError):  # the first client reports it
        loader.load_data_with_path("endpoints")
        for kind in ("service-2", "endpoint-rule-set-1"):
            loader.load_service_model("s3", kind, api_version=None)


def _session(options: S3Options) -> Any:
    """Creates a session. All sessions share the description of the S3 API, which is megabytes of JSON."""
    session = botocore.session.Session()
    session.register_component("data_loader", _loader(session.get_config_variable("data_path")))
    parsers = session.get_component("response_parser_factory")
    parsers.set_parser_defaults(timestamp_parser=parse_time)
    for name, value in ("profile", options.profile), ("region", options.region):
        if value:
            session.set_config_variable(name, value)
    has_chosen_bundle = (
        options.ca_bundle
        or session.get_config_variable("ca_bundle") is not None
        or "REQUESTS_CA_BUNDLE" in os.environ
    )
    if not has_chosen_bundle and not options.endpoint_url.startswith("http://"):
        session.set_config_variable("ca_bundle", with_machine_authorities(get_cert_path(True)))
    return session


def _clean_answer(
    operation_model: Any, response_dict: Any, customized_response_dict: Any, **_: Any
) -> None:
    body = response_dict["body"]
    if operation_model.http.get("method") != "HEAD":
        _check_length(response_dict["headers"], body)
    # Answers repeat keys, and some of their characters are not allowed in XML. The keys of listed objects are encoded;
    # other fields that repeat a key, such as tokens, are unusable after the replacement.
    cleaned = clean_xml(body) if isinstance(body, bytes) else body
    if cleaned != body:
        response_dict["body"] = cleaned
        customized_response_dict[CLEANED] = True


def _check_length(headers: Any, body: Any) -> None:
    # Neither urllib3 nor botocore checks the length, and half of a "no such key" would look like the page of a proxy.
    announced = headers.get("content-length", "")
    if not isinstance(body, bytes) or headers.get("content-encoding") or not announced.isdigit():
        return
    if len(body) < int(announced):
        raise boto_errors.IncompleteReadError(actual_bytes=len(body), expected_bytes=int(announced))


def _s3_error(error: Any) -> S3Error:
    details = error.response.get("Error", {})
    status = error.response.get("ResponseMetadata", {}).get("HTTPStatusCode", 0)
    return S3Error(int(status), str(details.get("Code") or ""), str(details.get("Message") or ""))
