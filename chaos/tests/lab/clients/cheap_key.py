"""Prints a restic key file that has the same password and master key as the given one, but is quick to open.

The first line of the output is the file's name. The password is in RESTIC_PASSWORD. restic's design document describes
the format.
"""

import base64
import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

CHEAP = {"N": 16, "r": 1, "p": 1}


def derive(key):
    """Returns the key of the cipher, and the two keys of the authenticator."""
    password = os.environ["RESTIC_PASSWORD"].encode()
    salt = base64.b64decode(key["salt"])
    derived = hashlib.scrypt(password, salt=salt, n=key["N"], r=key["r"], p=key["p"], maxmem=1 << 30, dklen=64)
    return derived[:32], derived[32:48], derived[48:]


def openssl(data, *arguments):
    return subprocess.run(["openssl", *arguments], input=data, stdout=subprocess.PIPE, check=True).stdout


def apply_cipher(cipher_key, nonce, data):
    return openssl(data, "enc", "-aes-256-ctr", "-K", cipher_key.hex(), "-iv", nonce.hex())


def main():
    old = json.loads(Path(sys.argv[1]).read_bytes())
    sealed = base64.b64decode(old["data"])
    nonce = sealed[:16]
    master_key = apply_cipher(derive(old)[0], nonce, sealed[16:-16])
    assert b'"encrypt"' in master_key, "the password is wrong"

    new = old | CHEAP
    cipher_key, nonce_key, poly1305_key = derive(new)
    ciphertext = apply_cipher(cipher_key, nonce, master_key)
    pad = openssl(nonce, "enc", "-aes-128-ecb", "-nopad", "-K", nonce_key.hex())
    tag = openssl(ciphertext, "mac", "-binary", "-macopt", f"hexkey:{(poly1305_key + pad).hex()}", "POLY1305")
    new["data"] = base64.b64encode(nonce + ciphertext + tag).decode()
    text = json.dumps(new)
    print(hashlib.sha256(text.encode()).hexdigest(), text, sep="\n", end="")


main()
