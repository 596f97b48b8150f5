"""A certificate authority derived from the job's token.

Every process can derive the same authority key from the token, and sign its own certificate with that key. A process
can therefore create a certificate only if it has the token, and there is nothing to distribute or renew. Certificates
never expire, so wrong clocks do no harm.

Anyone who connects receives a certificate and could try tokens offline until one matches its signature. So commands
check a token that the user has chosen with :func:`is_random`.
"""

import datetime
import ipaddress
import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from orch_core.contracts.errors import ConfigurationError

if TYPE_CHECKING:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec

NAME = "orch"  # the name in every certificate, which proves membership in the job, not an address
ISSUER = "orch job"
ADVICE = (
    "give --token-file the name of a new file to have a good one made, or take 32 random hexadecimal digits "
    "(openssl rand -hex 16)"
)
_CONTEXT = b"orch job certificate authority 1"  # the "info" input of the key derivation (RFC 5869)
_ORDER = 0xFFFFFFFF00000000FFFFFFFFFFFFFFFFBCE6FAADA7179E84F3B9CAC2FC632551  # the order of the curve P-256
_SEED_BYTES = 48  # 16 more than a key has, so that the remainder is as good as random (FIPS 186-5, A.2.1)
_VALID_FROM = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_NO_EXPIRY = datetime.datetime(9999, 12, 31, 23, 59, 59, tzinfo=datetime.UTC)  # RFC 5280, 4.1.2.5


class Identity(NamedTuple):
    """The authority's certificate, and this process's private key and certificate, all in PEM format."""

    authority: bytes
    key: bytes
    certificate: bytes


_identities: dict[tuple[str, str], Identity] = {}  # by token and host


def is_random(token: str) -> bool:
    """Return whether `token` looks like at least 128 random bits.

    Randomness cannot be verified, and passwords are not random. So the token must have 32 or more hexadecimal digits,
    at least 8 of them distinct, which people do not make up by hand.
    """
    return re.fullmatch(r"[0-9a-fA-F]{32,}", token) is not None and len(set(token.lower())) >= 8


def check_random(token: str) -> None:
    """Raise ConfigurationError if `token` can be guessed."""
    if not is_random(token):
        raise ConfigurationError(f"the token can be guessed, so it cannot protect connections to other hosts: {ADVICE}")


def adopt(token: str, credentials: Sequence[str]) -> None:
    """Reuse TLS credentials that another process created, which saves 40 ms of imports. Ignore empty `credentials`."""
    if len(credentials) == len(Identity._fields):
        _identities.setdefault((token, ""), Identity(*(part.encode() for part in credentials)))


def identity(token: str, host: str = "") -> Identity:
    """Return this process's TLS credentials for the job with `token`, creating them on first use.

    `host` is an additional name or address for the certificate, for third-party clients that verify it. The
    certificate is then also valid for 127.0.0.1, for those that connect through a local relay.
    """
    if (token, host) not in _identities:
        _identities.setdefault((token, host), _create(token, host))  # another thread may have been faster
    return _identities[token, host]


def _create(token: str, host: str) -> Identity:
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    authority = authority_key(token)
    own = ec.generate_private_key(ec.SECP256R1())
    return Identity(
        sign(authority, ISSUER, authority.public_key(), x509.BasicConstraints(ca=True, path_length=0)),
        own.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
        sign(
            authority,
            NAME,
            own.public_key(),
            x509.SubjectAlternativeName([x509.DNSName(NAME), *_alternative_names(host)]),
        ),
    )


def _alternative_names(host: str) -> list[x509.GeneralName]:
    from cryptography import x509

    if not host:
        return []
    relay = x509.IPAddress(ipaddress.ip_address("127.0.0.1"))
    try:
        return [x509.IPAddress(ipaddress.ip_address(host)), relay]
    except ValueError:
        return [x509.DNSName(host), relay]


def authority_key(token: str) -> ec.EllipticCurvePrivateKey:
    """Derive the certificate authority's private key from `token`. Every process gets the same key."""
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.asymmetric import ec
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    seed = HKDF(hashes.SHA256(), _SEED_BYTES, salt=None, info=_CONTEXT).derive(token.encode())
    return ec.derive_private_key(int.from_bytes(seed, "big") % (_ORDER - 1) + 1, ec.SECP256R1())


def sign(
    authority: ec.EllipticCurvePrivateKey,
    subject: str,
    key: ec.EllipticCurvePublicKey,
    extension: x509.ExtensionType,
    last_day: datetime.datetime = _NO_EXPIRY,
) -> bytes:
    """Return a PEM certificate for `subject` and its public `key`, signed by `authority` and valid until `last_day`.

    `extension` is the basic constraints for the authority's own certificate, and otherwise the subject's names. Key
    identifiers and the authority's key usage are added, because strict clients require them (RFC 5280, 4.2.1).
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes
    from cryptography.hazmat.primitives.serialization import Encoding
    from cryptography.x509.oid import NameOID

    def name(text: str) -> x509.Name:
        return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text)])

    builder = x509.CertificateBuilder().subject_name(name(subject)).issuer_name(name(ISSUER)).public_key(key)
    is_authority = isinstance(extension, x509.BasicConstraints)
    builder = builder.serial_number(x509.random_serial_number()).add_extension(extension, critical=is_authority)
    builder = builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(authority.public_key())
    builder = builder.add_extension(issuer, critical=False)
    if is_authority:
        usage = x509.KeyUsage(
            key_cert_sign=True,
            crl_sign=False,
            digital_signature=False,
            content_commitment=False,
            key_encipherment=False,
            data_encipherment=False,
            key_agreement=False,
            encipher_only=False,
            decipher_only=False,
        )
        builder = builder.add_extension(usage, critical=True)
    builder = builder.not_valid_before(_VALID_FROM).not_valid_after(last_day)
    return builder.sign(authority, hashes.SHA256()).public_bytes(Encoding.PEM)
