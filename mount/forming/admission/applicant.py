"""Gets the first certificate of a node, with a token or with the proof of store_proof.py.

Invariant: the secret of a token goes only to a server of the authority that the token names.
"""

from functools import partial

import trio

from fs.errors import CkptfsError
from fs.storage.base import StoreRefused
from fs.storage.boards import Board, NotPrivate
from fs.threads import run_in_thread
from mount.forming import protocol
from mount.forming.admission.store_proof import StoreProof
from mount.forming.etcd.roster import remember_members
from mount.forming.protocol import Grant, JoinRefused, NoGrant, SilentNode
from mount.forming.state import certificates
from mount.forming.state.state_dir import Address, StateDir, write_private
from mount.forming.state.tokens import NEW_TOKEN, JoinToken
from replicator.cluster.transport.tls import CA, CERTIFICATE, KEY

REMOVAL_S = 10.0


class StoreIsClosed(JoinRefused):
    """The store refuses the notes with which a new node proves its access."""


class Applicant:
    """The *node* at *address*, whose key is in *state*. Its methods store the certificate.

    They make one attempt, and raise NoGrant if another one may succeed; otherwise JoinRefused.
    """

    def __init__(self, state: StateDir, node: str, address: Address) -> None:
        self._tls = state.tls
        self._node = node
        self._host = address.host
        self._request = certificates.signing_request((state.tls / KEY).read_text())

    async def with_token(self, target: Address, token: JoinToken) -> Grant:
        if (authority := await protocol.pinned_authority(target, token.authority)) is None:
            raise JoinRefused(
                f"{target}: belongs to another cluster than the token, which was not sent; check the address, or "
                f"{NEW_TOKEN}"
            )
        question = protocol.AskAdmission(token.secret, self._node, self._host, self._request)
        context = protocol.anonymous_context(authority)
        return self._accept(authority, await protocol.ask_any([target], context, question))

    async def with_store(self, target: Address, board: Board, fingerprint: str | None) -> Grant:
        """*fingerprint*: of the authority, if it is known. The answer in the store must name it in any case."""
        if (authority := await protocol.pinned_authority(target, fingerprint)) is None:
            raise NoGrant(f"{target}: belongs to another cluster than the store names")
        context, proof = protocol.anonymous_context(authority), StoreProof(board, self._request)
        question = partial(protocol.AskEntry, self._node, self._host, self._request)
        try:
            await run_in_thread(proof.request, abandon_on_cancel=True)
            await protocol.ask(target, context, question())
            secret = await run_in_thread(proof.secret_from, authority, abandon_on_cancel=True)
            if not secret:
                raise NoGrant(
                    f"{target}: has not answered in {board.place}; check that both nodes have the same store"
                )
            return self._accept(authority, await protocol.ask(target, context, question(secret)))
        except (StoreRefused, NotPrivate, PermissionError) as error:
            raise StoreIsClosed(
                f"cannot join without reading and writing the store: {error}"
            ) from None
        except NoGrant, JoinRefused:
            raise
        except (CkptfsError, OSError) as error:
            raise SilentNode(f"{board.place}: {error}") from None
        finally:
            with trio.move_on_after(REMOVAL_S):
                await run_in_thread(proof.remove, abandon_on_cancel=True)

    def _accept(self, authority: str, grant: Grant) -> Grant:
        if not grant.pem:
            raise NoGrant("no member of etcd has the key of the authority")
        write_private(self._tls / CA, authority)
        write_private(self._tls / CERTIFICATE, grant.pem)
        remember_members(self._tls, grant.members)
        return grant
