"""Rewrites an archive file without the data of erased accounts.

An erased event keeps its row, with metric, account number, times, value, operation and offset, so totals from
raw events stay exact. The row loses its id, its properties and the account name. A dimension value that the
metric doesn't declare becomes `ERASED_TEXT`. A string value is replaced by its hash, which still allows the
union of the sets of joined accounts.

Parquet stores a column's strings in dictionaries, which may contain entries for rows that were dropped or cut
off. The owners of such entries are unknown, so a file that contains any is rewritten too.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import msgspec
import numpy as np
import numpy.typing as npt

from tallymark_store.archive.cut import write_selected_rows
from tallymark_store.archive.lazy_arrow import pa, pc, pq
from tallymark_store.archive.manifest import ArchiveError, file_name
from tallymark_store.archive.name_column import NAME_COLUMN, AccountNameLookup
from tallymark_store.archive.stored_file import StoredFile
from tallymark_store.engine.disk_reserve import DiskReserve
from tallymark_store.fold.erased_accounts import ERASED_TEXT, Erased, erased_string
from tallymark_store.fold.metrics.schemas import SchemaTable
from tallymark_store.queries.scan.archived_files import ArchiveFile

Mask = npt.NDArray[np.bool_]

# The columns whose dictionaries may hold personal data.
_PERSONAL_COLUMNS: Final = ("dimensions", "properties", NAME_COLUMN)
_REMOVED_COLUMNS: Final = ("id", "id_kind", "properties", NAME_COLUMN)


class Redactor(NamedTuple):
    """Redacts the rows of erased accounts. Any thread may use the object."""

    erased: Erased
    # By metric uid: the declared (dimension key, value) pairs.
    declared: Mapping[int, frozenset[tuple[str, str]]]

    @classmethod
    def of(cls, erased: Erased, schemas: SchemaTable) -> Redactor:
        """Return the redactor for a fold's erased accounts and metrics."""
        records = (schemas.record(slot) for slot in range(schemas.count))
        return cls(
            erased,
            {
                record.uid: frozenset(
                    (one.key, value) for one in record.schema.filters for value in one.values
                )
                for record in records
            },
        )

    def erased_row_mask(self, table: pa.Table) -> Mask:
        """Return which rows of a table are erased."""
        return self.erased.covers(table.column("account").to_numpy(), table.column("offset").to_numpy())

    def redacted(self, table: pa.Table) -> pa.Table:
        """Return the table with erased rows redacted, and without unused dictionary entries."""
        is_erased = self.erased_row_mask(table)
        mask = pa.array(is_erased)
        for index, field in enumerate(table.schema):
            if field.name not in (*_REMOVED_COLUMNS, "value_text", "dimensions"):
                continue
            texts = table.column(index).cast(pa.string()).combine_chunks()
            if field.name in _REMOVED_COLUMNS:
                texts = pc.if_else(mask, pa.scalar(None, pa.string()), texts)
            elif field.name == "value_text":
                is_text = pc.equal(table.column("value_kind").cast(pa.string()), "text").fill_null(False)
                is_gone = pc.and_(mask, is_text.combine_chunks())
                texts = pc.replace_with_mask(texts, is_gone, _hash_strings(texts.filter(is_gone)))
            elif is_erased.any():
                uids = table.column("metric_uid").to_numpy()[is_erased]
                texts = pc.replace_with_mask(texts, mask, self._redact_dimensions(uids, texts.filter(mask)))
            if pa.types.is_dictionary(field.type):
                texts = texts.dictionary_encode().cast(field.type)
            table = table.set_column(index, field, texts)
        return table

    def _redact_dimensions(self, uids: npt.NDArray[np.uint64], sets: pa.Array) -> pa.Array:
        """Return erased rows' dimensions with undeclared values replaced. `uids` are the rows' metrics.

        Python code runs only once per distinct set.
        """
        encoded = sets.dictionary_encode()
        indexes = encoded.indices.fill_null(-1).to_numpy().astype(np.int64)
        pairs, pair_of = np.unique(
            np.column_stack((uids.view(np.int64), indexes)), axis=0, return_inverse=True
        )
        words = encoded.dictionary.to_pylist()
        texts = [
            None if index < 0 else self._redact_property_set(uid % 2**64, words[index])
            for uid, index in pairs.tolist()
        ]
        return pa.array(texts, pa.string()).take(pa.array(pair_of.reshape(-1)))

    def _redact_property_set(self, uid: int, text: str) -> str:
        declared = self.declared.get(uid, frozenset())
        kept = {
            key: value if (key, value) in declared else ERASED_TEXT for key, value in json.loads(text).items()
        }
        return msgspec.json.encode(kept).decode()


def _hash_strings(texts: pa.Array) -> pa.Array:
    words = texts.dictionary_encode()
    hashes = [erased_string(word) for word in words.dictionary.to_pylist()]
    return pa.array(hashes, pa.string()).take(words.indices)


def needs_redaction(file: ArchiveFile, erased: Erased) -> bool:
    """Return whether a file may have data of erased events, judging by its manifest entry."""
    return file.clean_below < erased.end


def redact(
    source: StoredFile,
    redactor: Redactor,
    metadata: Mapping[str, str],
    check: Callable[[], None],
    reserve: DiskReserve,
    accounts: AccountNameLookup | None,
) -> ArchiveFile:
    """Redact a file, and return the new manifest entry.

    The entry is for the same file if nothing needed redacting, or else for a new file whose content is
    durable.

    Raises:
        ArchiveDamagedError: the file is damaged.
        DiskFullError: the disk has no space for a second file of this size.
        DiskError: a disk operation failed.
    """
    disk, file = source.folder, source.listed
    clean = msgspec.structs.replace(file, erased_below=redactor.erased.end)
    # Verify first: a new checksum must not cover damaged bytes, and a damaged file must not pass as clean.
    opened = source.verified()
    if not _needs_rewrite(opened, redactor.erased, file.clean_below, check):
        return clean
    name = file_name(file.start_offset, file.end_offset, file.rewritten + 1)
    reserve.check(disk, name, file.bytes)

    def every_row(_: int, group: pa.Table) -> Mask:
        return np.ones(group.num_rows, np.bool_)

    made = write_selected_rows(
        disk, clean, opened, every_row, name, metadata, check, accounts, change=redactor.redacted
    )
    if made is None or made.rows != file.rows:
        raise ArchiveError(f"the archive's file {file.name} has rows that don't match its manifest")
    return msgspec.structs.replace(made, name=name, rewritten=file.rewritten + 1)


def _needs_rewrite(
    opened: pq.ParquetFile, erased: Erased, clean_below: int, check: Callable[[], None]
) -> bool:
    """Return whether a file needs rewriting.

    It does if it has a row of an account erased at or after `clean_below`, or an unused dictionary entry.
    """
    names = [name for name in _PERSONAL_COLUMNS if name in opened.schema_arrow.names]
    try:
        for number in range(opened.num_row_groups):
            check()
            group = opened.read_row_group(number, columns=["account", *names], use_threads=False)
            if (erased.offsets_of(group.column("account").to_numpy()) >= clean_below).any():
                return True
            if any(_has_unused_entries(chunk) for name in names for chunk in group.column(name).chunks):
                return True
    except MemoryError, pa.ArrowCapacityError:  # running out of memory isn't damage
        raise
    except (pa.ArrowException, OSError) as error:
        raise ArchiveError(f"an archive file cannot be read: {error}") from error
    return False


def _has_unused_entries(column: pa.DictionaryArray) -> bool:
    is_unused = pc.binary_length(column.dictionary).fill_null(0).to_numpy() > 0
    is_unused[column.indices.drop_null().to_numpy()] = False
    return bool(is_unused.any())
