"""Password files, credential functions, and TLS files that change."""

# ruff: noqa: S105, S106

from __future__ import annotations

import asyncio
import inspect
import ssl
import threading
import time
import traceback
from functools import partial
from pathlib import Path
from typing import Any

import anyio.to_thread
import pytest
import trustme

from reliamq import ConfigurationError, Credentials
from reliamq.parts import credentials as module
from reliamq.parts.credentials import CredentialSource, CredentialsUnavailable
from reliamq.parts.tls import reloading_ssl_context

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    "content", [b"p w\xc3\xb6", b"p w\xc3\xb6\n \n", b"\xef\xbb\xbfp w\xc3\xb6\r\n", "p wö\r\n".encode("utf-16")]
)
async def test_a_password_file_is_read_as_editors_and_shells_write_it(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "password").write_bytes(content)

    assert await CredentialSource(password_file=tmp_path / "password").get() == Credentials("p wö")


@pytest.mark.parametrize(
    ("content", "problem"),
    [(b"\n", "empty"), (b"s3cret\nmore", "several lines"), (b"s3cret\xff", "not UTF-8"), (b"s3cret\0", "printable")],
)
async def test_a_file_without_a_password_is_a_configuration_error(tmp_path: Path, content: bytes, problem: str) -> None:
    (tmp_path / "password").write_bytes(content)

    with pytest.raises(ConfigurationError, match=problem) as raised:
        await CredentialSource(password_file=tmp_path / "password").get()
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


async def test_an_endless_file_is_refused() -> None:
    with pytest.raises(ConfigurationError, match="exceeds 64 KiB"):
        await CredentialSource(password_file="/dev/zero").get()


async def test_a_secret_that_kubernetes_swaps_is_followed(tmp_path: Path) -> None:
    for version in ("old", "new"):
        (tmp_path / version).mkdir()
        (tmp_path / version / "password").write_text(version)
    (tmp_path / "..data").symlink_to("old")
    (tmp_path / "password").symlink_to("..data/password")
    source = CredentialSource(password_file=tmp_path / "password")
    assert (await source.get()).password == "old"

    (tmp_path / "..next").symlink_to("new")
    (tmp_path / "..next").replace(tmp_path / "..data")

    assert (await source.get()).password == "new"


async def test_the_last_password_outlasts_its_file_until_it_is_rejected(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "password"
    file.write_text("old")
    source = CredentialSource(password_file=file)
    await source.get()

    file.write_text("")
    assert (await source.get()).password == "old"
    file.unlink()
    assert (await source.get()).password == "old"
    assert caplog.text.count("using the previous credentials") == 1

    source.rejected()
    with pytest.raises(CredentialsUnavailable, match="cannot be read"):
        await source.get()

    file.write_text("new")
    assert (await source.get()).password == "new"


async def test_credentials_are_cached_for_part_of_their_lifetime(monkeypatch: pytest.MonkeyPatch) -> None:
    start = time.time()
    results = [Credentials("first", expires_at=start + 1000)]
    source = CredentialSource(credentials=results.pop)

    async def password_after(seconds: float) -> str:
        with monkeypatch.context() as patch:
            patch.setattr(time, "time", lambda: start + seconds)
            return (await source.get()).password

    assert await password_after(0) == "first"
    results.append(Credentials("second", expires_at=start + 2000))
    assert await password_after(700) == "first"
    assert await password_after(800) == "second"

    # From here on the function fails
    assert await password_after(1900) == "second"
    with pytest.raises(CredentialsUnavailable, match="IndexError"):
        await password_after(2001)


async def test_concurrent_connections_share_a_call_which_a_cancelled_one_does_not_end() -> None:
    calls = 0
    release = asyncio.Event()

    async def provide() -> str:
        nonlocal calls
        calls += 1
        await release.wait()
        return f"token {calls}"

    source = CredentialSource(credentials=provide)
    cancelled, *waiting = [asyncio.create_task(source.get()) for _ in range(5)]
    await asyncio.sleep(0)
    cancelled.cancel()
    release.set()

    assert await asyncio.gather(*waiting) == [Credentials("token 1")] * 4
    assert await anyio.to_thread.run_sync(source.get_blocking) == Credentials("token 2")


def test_a_call_that_outlives_its_event_loop_leaves_no_coroutine_unawaited() -> None:
    loop_is_closed = threading.Event()
    coroutine = asyncio.sleep(0, "token")

    def provide() -> Any:
        loop_is_closed.wait()
        return coroutine

    source = CredentialSource(credentials=provide)

    async def cancel_the_request() -> None:
        with anyio.move_on_after(0):
            await source.get()

    asyncio.run(cancel_the_request())
    loop_is_closed.set()

    assert source._call is not None
    assert isinstance(source._call.result.exception(60), CredentialsUnavailable)
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED


async def test_a_function_that_hangs_is_abandoned(monkeypatch: pytest.MonkeyPatch) -> None:
    release = threading.Event()
    is_hanging = True

    def provide() -> str:
        if is_hanging:
            release.wait()
        return "token"

    source = CredentialSource(credentials=provide)
    with monkeypatch.context() as patch:
        patch.setattr(module, "TIMEOUT_SECONDS", 0.05)
        with pytest.raises(CredentialsUnavailable, match="did not return credentials within"):
            await source.get()

    is_hanging = False
    try:
        assert await source.get() == Credentials("token")
    finally:
        release.set()


@pytest.mark.parametrize(
    ("provider", "problem"),
    [
        ("missing_module:password", "cannot be imported"),
        ("os:sep", "not a function"),
        (lambda: None, "it returned NoneType"),
        (lambda: ("user", "s3cret"), "it returned tuple"),
        (lambda: "", "not empty"),
        (lambda: Credentials("s3cret", expires_at=900), "Unix timestamp in seconds"),
        (lambda: Credentials("s3cret", expires_at=time.time() * 1000), "Unix timestamp in seconds"),
    ],
)
async def test_a_function_that_can_never_work_is_a_configuration_error(provider: Any, problem: str) -> None:
    with pytest.raises(ConfigurationError, match=problem) as raised:
        await CredentialSource(credentials=provider).get()

    assert "s3cret" not in str(raised.value)


async def test_errors_and_reprs_show_no_secret() -> None:
    def fetch(secret: str) -> str:
        raise OSError(f"cannot reach https://shop:{secret}@issuer/token")

    source = CredentialSource(credentials=partial(fetch, "s3cret"))
    with pytest.raises(CredentialsUnavailable, match="cannot reach") as raised:
        await source.get()

    assert "s3cret" not in f"{source!r} {Credentials('s3cret')!r} {traceback.format_exception(raised.value)}"


def handshake(client_context: ssl.SSLContext, authority: trustme.CA) -> None:
    """Connect in memory to a server whose certificate is from `authority`."""
    server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("broker").configure_cert(server_context)
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname="broker")
    server = server_context.wrap_bio(to_server, to_client, server_side=True)

    for side in (client, server):
        with pytest.raises(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()


def test_a_replaced_authority_is_no_longer_trusted(tmp_path: Path) -> None:
    old = trustme.CA()
    new = trustme.CA()
    file = tmp_path / "ca.pem"
    old.cert_pem.write_to_path(file)
    context = reloading_ssl_context("tls://broker", ca_file=str(file))

    file.unlink()
    handshake(context, old)

    new.cert_pem.write_to_path(file)
    handshake(context, new)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(context, old)
