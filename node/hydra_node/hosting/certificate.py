"""The certificate that a host makes for its page, since browsers give a microphone only to a page with HTTPS.

No authority has signed it, so a browser warns once, and then remembers an exception for these very bytes. That is why
the certificate is kept in a file, and names no IP address, which could change. Apple's devices also demand a name among
the alternative names, the purpose "server authentication", and at most 825 days. No browser accepts the host's own
Ed25519 key, so the certificate has a P-256 key of its own, which can do nothing else.
"""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from hydra_node.system.filesystem import write_private

LIFETIME = timedelta(days=820)
CLOCK_SKEW = timedelta(days=1)


def ensure_certificate(file: Path, name: str) -> Path:
    """Make sure that the PEM `file` holds an unexpired self-signed HTTPS certificate with its key, and return the file.

    A new certificate, for the DNS `name`, is made only if the file is missing, damaged or expired.
    """
    now = datetime.now(UTC)
    if _is_valid_at(file, now):
        return file
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    certificate = (
        x509.CertificateBuilder(issuer_name=subject, subject_name=subject, public_key=key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCK_SKEW)
        .not_valid_after(now + LIFETIME)
        .add_extension(x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False)
        .add_extension(x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .sign(key, hashes.SHA256())
    )
    key_text = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write_private(file, certificate.public_bytes(Encoding.PEM) + key_text)
    return file


def _is_valid_at(file: Path, moment: datetime) -> bool:
    try:
        return moment < x509.load_pem_x509_certificate(file.read_bytes()).not_valid_after_utc
    except FileNotFoundError, ValueError:  # a damaged file is replaced
        return False
