"""The gRPC services that the kubelet calls: Identity and Node of CSI, and the registration of the plugin."""

import contextlib
import logging
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import grpc

from fs.errors import CkptfsError
from mount import VERSION
from mount.csi.device_store import NotServing
from mount.csi.messages import CLASSES, READER_ONLY_MODES
from mount.csi.volumes import InvalidVolume, VolumeConflict, Volumes, parse_volume

log = logging.getLogger("ckptfs.csi")

DRIVER = "csi.ckptfs.io"
THREADS = 64
MAX_WAIT_S = 30.0  # for the mount; the kubelet then records an event and calls again
_CODES = {
    InvalidVolume: grpc.StatusCode.INVALID_ARGUMENT,
    VolumeConflict: grpc.StatusCode.ALREADY_EXISTS,
    NotServing: grpc.StatusCode.UNAVAILABLE,
}


class PluginServer:
    """Serves all three services on the socket *path*, which the kubelet must see under the same name."""

    def __init__(self, path: Path, node: str, volumes: Volumes) -> None:
        self._path = path
        self._node = node
        self._volumes = volumes
        self._server = grpc.server(ThreadPoolExecutor(THREADS))
        services = {
            "pluginregistration.Registration": {
                "GetInfo": ("Empty", self._get_info),
                "NotifyRegistrationStatus": ("RegistrationStatus", self._note_registration),
            },
            "csi.v1.Identity": {
                "GetPluginInfo": ("Empty", self._get_plugin_info),
                "GetPluginCapabilities": ("Empty", self._no_capabilities),
                "Probe": ("Empty", self._probe),
            },
            "csi.v1.Node": {
                "NodeGetInfo": ("Empty", self._get_node_info),
                "NodeGetCapabilities": ("Empty", self._no_capabilities),
                "NodePublishVolume": ("NodePublishVolumeRequest", self._publish),
                "NodeUnpublishVolume": ("NodeUnpublishVolumeRequest", self._unpublish),
            },
        }
        for service, methods in services.items():
            handlers = {
                name: grpc.unary_unary_rpc_method_handler(
                    method, CLASSES[request].FromString, lambda reply: reply.SerializeToString()
                )
                for name, (request, method) in methods.items()
            }
            self._server.add_generic_rpc_handlers(
                [grpc.method_handlers_generic_handler(service, handlers)]
            )

    def start(self) -> None:
        """Creates the socket, for root only. Raises CkptfsError."""
        umask = os.umask(0o077)
        try:
            self._server.add_insecure_port(f"unix:{self._path}")
        except RuntimeError:
            raise CkptfsError(
                f"cannot listen on {self._path}: check --kubelet-dir; a socket's path has at most 107 bytes"
            ) from None
        finally:
            os.umask(umask)
        self._server.start()

    def stop(self) -> None:
        """Removes the socket, so that the kubelet waits for the next plugin."""
        self._server.stop(grace=1).wait()
        self._path.unlink(missing_ok=True)

    def _get_info(self, request: Any, context: Any) -> Any:
        return CLASSES["PluginInfo"](
            type="CSIPlugin", name=DRIVER, endpoint=str(self._path), supported_versions=["1.0.0"]
        )

    def _note_registration(self, request: Any, context: Any) -> Any:
        if request.plugin_registered:
            log.info("registered with the kubelet as %s", DRIVER)
        else:
            log.error("the kubelet has refused the plugin, and will try again: %s", request.error)
        return CLASSES["Empty"]()

    def _get_plugin_info(self, request: Any, context: Any) -> Any:
        return CLASSES["GetPluginInfoResponse"](name=DRIVER, vendor_version=VERSION)

    def _no_capabilities(self, request: Any, context: Any) -> Any:
        return CLASSES["Empty"]()

    def _probe(self, request: Any, context: Any) -> Any:
        return CLASSES["ProbeResponse"](ready={"value": True})

    def _get_node_info(self, request: Any, context: Any) -> Any:
        return CLASSES["NodeGetInfoResponse"](node_id=self._node)

    def _publish(self, request: Any, context: Any) -> Any:
        with _status_of_errors(request, context):
            capability = request.volume_capability
            if not capability.HasField("mount"):
                raise InvalidVolume("ckptfs is no block device: use volumeMode Filesystem")
            options = list(capability.mount.mount_flags)
            if request.readonly or capability.access_mode.mode in READER_ONLY_MODES:
                options.append("ro")
            volume = parse_volume(
                {pair.key: pair.value for pair in request.volume_context}, options
            )
            wait_s = min(MAX_WAIT_S, context.time_remaining() / 2)
            self._volumes.publish(volume, request.target_path, wait_s)
            log.info("published %s", request.target_path)
        return CLASSES["Empty"]()

    def _unpublish(self, request: Any, context: Any) -> Any:
        with _status_of_errors(request, context):
            self._volumes.unpublish(request.target_path)
            log.info("unpublished %s", request.target_path)
        return CLASSES["Empty"]()


@contextlib.contextmanager
def _status_of_errors(request: Any, context: Any) -> Iterator[None]:
    """Ends the call with a status that the kubelet shows among the events of the pod."""
    try:
        if not request.volume_id:
            raise InvalidVolume("the request has no volume id")
        yield
    except (CkptfsError, OSError) as error:
        log.warning("%s: %s", request.target_path, error)
        codes = (code for kind, code in _CODES.items() if isinstance(error, kind))
        context.abort(next(codes, grpc.StatusCode.INTERNAL), str(error))
