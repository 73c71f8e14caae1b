"""Save all of a hosted network that cannot be computed again in one ZIP file, and restore it or merge it into a home.

A backup has no chain, since a host can begin a new one (see `replacement`), and no block store, which would only repeat
the collections. So it is small, holds nothing that was withdrawn before it, and can be made while people record.
"""

import contextlib
import os
import shutil
import tempfile
import zipfile
import zlib
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from filelock import FileLock
from msgspec.structs import replace

from hydra_node.collection import copies
from hydra_node.datasets.audio.pseudonyms import SPEAKERS_FOLDER, Pseudonyms
from hydra_node.errors import HydraError
from hydra_node.events import Busy, Listener, Notice
from hydra_node.gateway.people.store import PeopleStore
from hydra_node.hosting import migration
from hydra_node.hosting.folder import TAB_LEDGERS, HostFolder
from hydra_node.hosting.members import HostService, MemberBook
from hydra_node.hosting.recovery import replacement
from hydra_node.hosting.recovery.chain_record import ChainRecord
from hydra_node.jobs.kept_texts import NGRAMS_PATTERN, count_ngrams, load_texts
from hydra_node.system import database, filesystem

_OMITTED = ("chain", "former", "treasury", "run", "stopped", "withdrawn", "collections", SPEAKERS_FOLDER, *HostService)
_FILES_PER_REPORT = 100
_UNPACKING = ".restoring-"
_PACKING, _UNFINISHED = ".hydra-", "backup.zip"
_NOTES = "backups"  # has a file for each backup that has begun and not ended, with the folder that it writes in
_EXPECTED = "a file from `host backup`"
_COMPRESSED = (".flac", ".png", ".safetensors")


def write_backup(folder: HostFolder, record: ChainRecord, file: Path, report: Listener) -> None:
    """Save a hosted network, which may be running, with the latest `record` of its chains, as the ZIP `file`. Blocking.

    The file appears only when it is complete, and only its owner can read it. What a killed backup has left is deleted
    first.
    """
    discard_killed_backups(folder)
    for each in file.parent.glob(f"{_PACKING}*/{_UNFINISHED}"):  # perhaps from another home
        _discard_if_abandoned(each.parent)
    with _packing_folder(folder, file.parent) as scratch:
        unfinished = scratch / _UNFINISHED
        unfinished.touch(mode=0o600)
        with unfinished.open("r+b") as output:
            with zipfile.ZipFile(
                output, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False
            ) as archive:
                _add_collections(archive, folder, report)
                # After the collections, so that the backup knows everybody whose items it has.
                for path, name in _other_files(
                    folder, record, HostFolder(filesystem.private_directory(scratch / "host"))
                ):
                    archive.write(path, name, zipfile.ZIP_STORED if name.endswith(_COMPRESSED) else None)
            output.flush()
            os.fsync(output.fileno())
        filesystem.replace(unfinished, file)


@contextlib.contextmanager
def _packing_folder(folder: HostFolder, parent: Path) -> Iterator[Path]:
    """Yield a temporary folder in `parent`, which the host's `folder` remembers until it is gone.

    A backup is written beside its target, since only a rename within one disk is atomic. If the process is killed, keys
    and voices stay there, where no withdrawal reaches them.
    """
    notes = filesystem.private_directory(folder.run_folder / _NOTES)
    scratch = Path(tempfile.mkdtemp(prefix=_PACKING, dir=parent))
    note = notes / scratch.name.removeprefix(_PACKING)
    try:
        with FileLock(scratch / "lock"):
            filesystem.write_private(note, os.fsencode(parent.absolute()))
            yield scratch
    finally:
        if filesystem.discard(scratch):
            filesystem.discard(note)


def discard_killed_backups(folder: HostFolder) -> None:
    for note in (folder.run_folder / _NOTES).glob("[!.]*"):
        with contextlib.suppress(FileNotFoundError):  # its backup has just ended
            scratch = Path(os.fsdecode(filesystem.read_shared(note)), _PACKING + note.name)
            # A missing folder may be on a disk that is plugged in again later.
            if scratch.is_dir() and _discard_if_abandoned(scratch):
                filesystem.remove(note)


def _discard_if_abandoned(scratch: Path) -> bool:
    """Delete the temporary folder of a backup unless that is still running, and return whether the folder is gone."""
    try:
        with FileLock(scratch / "lock", blocking=False):
            pass
    except OSError:  # its process holds the lock, or the folder is another user's
        return False
    return filesystem.discard(scratch)


def _add_collections(archive: zipfile.ZipFile, folder: HostFolder, report: Listener) -> None:
    def warn(path: str) -> None:
        report(Notice(f"WARNING: the backup lacks {path}, which is missing or damaged; keep an earlier backup"))

    for collection in folder.collections.all():
        for count, (name, data) in enumerate(copies.contents(collection, warn)):
            if count % _FILES_PER_REPORT == 0:
                report(Busy(f"saving collection {collection.number}: {count:,} files so far"))
            method = zipfile.ZIP_STORED if name.endswith(_COMPRESSED) else None
            archive.writestr(f"collections/{collection.number}/{name}", data, method)


def _other_files(folder: HostFolder, record: ChainRecord, scratch: HostFolder) -> Iterator[tuple[Path, str]]:
    """Yield each file of a backup besides the collections, and its name. Databases are first copied into `scratch`."""
    with PeopleStore.opened(folder.people_file) as people:
        people.copy_to(scratch.people_file)
    for ledger in folder.path.glob(TAB_LEDGERS):
        copy = scratch.path / ledger.relative_to(folder.path)
        filesystem.private_directory(copy.parent)
        database.copy(ledger, copy)
    # A chain's absence tells the restored host to begin a new one.
    replace(record, has_chain=True).save(scratch.chains_file)
    omitted = {*_OMITTED, folder.deployment_file.name, folder.chains_file.name}
    own = (each for each in folder.path.iterdir() if each.name not in omitted and not each.name.startswith("people"))
    home = folder.path.parent  # whose pseudonyms are in the models, and cannot be computed again
    for root, tops in ((scratch.path, scratch.path.iterdir()), (folder.path, own), (home, [home / SPEAKERS_FOLDER])):
        for path in sorted(each for top in tops for each in (top, *top.rglob("*"))):
            name = path.relative_to(root).as_posix()
            if path.is_file() and not any(part.startswith(".") for part in name.split("/")):  # those are being written
                yield path, name


def restore_backup(file: Path, folder: HostFolder, report: Listener) -> bool:
    """Unpack a backup into the folder of a stopped host, and return whether it was merged with a network that is there.

    A merge adds what the folder lacks, and undoes nothing that has happened since the backup. Blocking.

    Raises:
        HydraError: The file is no backup, or that of another network. Nothing has changed.
    """
    parent = filesystem.private_directory(folder.path.parent)
    discard_unpacked(folder)
    with filesystem.scratch_folder(_UNPACKING, parent) as scratch:
        unpacked = HostFolder(filesystem.private_directory(scratch / "host"))
        _unpack(file, unpacked, report)
        replacement.refuse_newer(unpacked)
        if not (folder.exists() or folder.collections.all()):
            _restore_speakers(unpacked, parent)
            filesystem.remove(folder.path)
            filesystem.replace(unpacked.path, folder.path)
            return False
        migration.migrate(unpacked, report)
        _require_same_network(folder, unpacked)
        report(Busy("merging the backup"))
        _restore_speakers(unpacked, parent)
        _merge(folder, unpacked, report)
        return True


def _restore_speakers(unpacked: HostFolder, home: Path) -> None:
    """Move the secret and the names behind speakers' pseudonyms from an unpacked backup to Hydra's `home`."""
    Pseudonyms(home).merge(unpacked.path)
    filesystem.remove(unpacked.path / SPEAKERS_FOLDER)


def discard_unfinished(folder: HostFolder) -> None:
    """Delete the keys and voices that the killed backups and restores of a host have left behind."""
    discard_killed_backups(folder)
    discard_unpacked(folder)


def discard_unpacked(folder: HostFolder) -> None:
    """Delete what a restore that was killed has unpacked beside a host's folder, since no withdrawal would reach it."""
    for scratch in folder.path.parent.glob(f"{_UNPACKING}*"):
        filesystem.remove(scratch)


def _unpack(file: Path, unpacked: HostFolder, report: Listener) -> None:
    try:
        with zipfile.ZipFile(file) as archive:
            entries, place = archive.infolist(), unpacked.path.parent.parent
            needed = sum(entry.file_size for entry in entries)
            if needed > shutil.disk_usage(place).free:
                raise HydraError(f"the backup needs {needed / 1e9:.1f} GB in {place}", remedy="free some space")
            for count, entry in enumerate(entries):
                if count % _FILES_PER_REPORT == 0:
                    report(Busy(f"unpacking the backup: {count:,} of {len(entries):,} files"))
                archive.extract(entry, unpacked.path)
    except (OSError, EOFError, RuntimeError, ValueError, zipfile.BadZipFile, zlib.error) as error:
        raise HydraError(f"cannot restore {file} ({error})", expected=_EXPECTED) from None
    if not (unpacked.key_file.exists() and (unpacked.deployment_file.exists() or unpacked.chains_file.exists())):
        raise HydraError(f"{file} holds no network", expected=_EXPECTED)
    for path in unpacked.path.rglob("*"):
        path.chmod(0o700 if path.is_dir() else 0o600)


def _require_same_network(folder: HostFolder, backup: HostFolder) -> None:
    remedy = "to have both, set HYDRA_HOME to another folder, and restore it there"
    has_key = folder.key_file.exists() and _loads(folder.identity)
    if has_key and folder.identity().public_key != backup.identity().public_key:
        raise HydraError("this home already hosts another network", remedy=remedy)
    for theirs in backup.collections.all():
        own = folder.collections.get(theirs.number)
        if own and own.state.terms not in (None, theirs.terms):
            what = f"the backup's collection {theirs.number} is not this home's, since two hosts have gone on apart"
            raise HydraError(what, remedy=remedy)


def _loads(load: Callable[[], object]) -> bool:
    try:
        load()
    except HydraError:
        return False
    return True


def _merge(folder: HostFolder, backup: HostFolder, report: Listener) -> None:
    readers: dict[Path, Callable[[], object]] = {
        folder.key_file: folder.identity,
        folder.members_file: partial(MemberBook.load, folder.members_file),
        folder.path / "settings.json": folder.options,
    }
    for file in (each for each, load in readers.items() if each.exists() and not _loads(load)):
        filesystem.replace(file, file.with_suffix(".damaged"))
    # The backup's n-grams may have transcripts that were withdrawn since, which the home's list of texts lacks.
    uncounted = {}
    for saved_ngrams in list(backup.path.glob(f"models/*/{NGRAMS_PATTERN}")):
        ngrams = folder.path / saved_ngrams.relative_to(backup.path)
        if not ngrams.exists() and (texts := load_texts(ngrams.parent)):
            uncounted[ngrams.parent] = texts
            filesystem.remove(saved_ngrams)
    for path in sorted(backup.path.rglob("*")):
        name = path.relative_to(backup.path)
        is_plain = name.parts[0] in ("models", "host.key", "translation.json", "settings.json", "page.pem")
        if is_plain and path.is_file() and not (folder.path / name).exists():
            filesystem.private_directory((folder.path / name).parent)
            filesystem.replace(path, folder.path / name)
    for model, texts in uncounted.items():
        count_ngrams(model, texts)
    migration.migrate(folder, report)
    with PeopleStore.opened(folder.people_file) as own, PeopleStore.opened(backup.people_file) as theirs:
        own.merge(theirs)
    MemberBook.load(folder.members_file).merged(MemberBook.load(backup.members_file)).save(folder.members_file)
    record, saved = replacement.load_record(folder), replacement.load_record(backup)
    record.merged(saved).save(folder.chains_file)
    for collection in backup.collections.all():
        copies.merge(folder.collections.create(collection.terms), collection)
