# `make signatures` writes this file from the headers in `native/api`, which have the comments.

import ctypes
from typing import Any

import numpy.typing as npt

Pointer = npt.NDArray[Any] | ctypes.Structure | bytes | None
Address = int | bytes | ctypes.Array[Any] | None

class Signatures:
    def blake2b_128(self, first: int, second: int, text: Pointer, length: int, key: Pointer, /) -> None: ...
    def hash_bytes(self, bytes: Pointer, length: int, seed: int, /) -> int: ...
    def hash_texts(self, pool: Pointer, ends: Pointer, count: int, seed: int, hashes: Pointer, /) -> None: ...
    def fill_index_shard(
        self, entries: Pointer, capacity: int, old: Pointer, old_capacity: int, /
    ) -> None: ...
    def load_pages(self, pages: Pointer, count: int, page_bytes: int, /) -> None: ...
    def header_digest(self, /) -> int: ...
    def validate_chunk(
        self, data: Pointer, size: int, base: int, length: int, columns: Pointer, /
    ) -> int: ...
    def validate_payload(
        self, data: Pointer, size: int, base: int, length: int, columns: Pointer, /
    ) -> int: ...
    def locate_columns(
        self, data: Pointer, size: int, base: int, length: int, columns: Pointer, /
    ) -> int: ...
    def partition_of(self, account: int, partition_count: int, /) -> int: ...
    def split_chunks(
        self,
        data: Pointer,
        size: int,
        bounds: Pointer,
        chunk_count: int,
        partition_count: int,
        seed: int,
        summary: Pointer,
        event_partitions: Pointer,
        out: Pointer,
        out_size: int,
        /,
    ) -> int: ...
    def split_small_chunks(
        self, splitter: Address, data: Address, size: int, bounds: Address, chunk_count: int, /
    ) -> int: ...
    def day_or_period_bounds(
        self, schemas: Pointer, metric: int, time: int, is_day: bool, bounds: Pointer, /
    ) -> None: ...
    def find_billings(self, billings: Pointer, account: int, rows: Pointer, capacity: int, /) -> int: ...
    def index_billings(self, billings: Pointer, row: int, end: int, /) -> int: ...
    def unindex_billings(self, billings: Pointer, row: int, end: int, /) -> None: ...
    def own_month(self, billings: Pointer, account: int, time: int, bounds: Pointer, /) -> bool: ...
    def judge_events(
        self,
        data: Pointer,
        columns: Pointer,
        slots: Pointer,
        schemas: Pointer,
        append_ns: int,
        verdicts: Pointer,
        /,
    ) -> int: ...
    def has_unusual_value(
        self, data: Pointer, columns: Pointer, slots: Pointer, schemas: Pointer, /
    ) -> bool: ...
    def event_id_keys(
        self,
        data: Pointer,
        columns: Pointer,
        slots: Pointer,
        schemas: Pointer,
        verdicts: Pointer,
        wants: Pointer,
        keys_lo: Pointer,
        keys_hi: Pointer,
        fingerprints: Pointer,
        /,
    ) -> int: ...
    def other_form_keys(
        self,
        data: Pointer,
        columns: Pointer,
        slots: Pointer,
        schemas: Pointer,
        wants: Pointer,
        keys_lo: Pointer,
        keys_hi: Pointer,
        /,
    ) -> int: ...
    def void_id_keys(
        self,
        partition: int,
        accounts: Pointer,
        uids: Pointer,
        offsets: Pointer,
        count: int,
        keys_lo: Pointer,
        keys_hi: Pointer,
        /,
    ) -> None: ...
    def event_time_range(
        self, data: Pointer, columns: Pointer, append_ns: int, verdicts: Pointer, range: Pointer, /
    ) -> None: ...
    def flag_sealed_events(
        self,
        data: Pointer,
        columns: Pointer,
        slots: Pointer,
        schemas: Pointer,
        billings: Pointer,
        sealing_ns: int,
        verdicts: Pointer,
        sealed: Pointer,
        /,
    ) -> int: ...
    def judge_ids(
        self,
        table: Pointer,
        keys_lo: Pointer,
        keys_hi: Pointer,
        fingerprints: Pointer,
        wants: Pointer,
        begin: int,
        count: int,
        base_offset: int,
        floor_offset: int,
        keep_offset: int,
        verdicts: Pointer,
        originals: Pointer,
        /,
    ) -> int: ...
    def forget_ids(
        self,
        table: Pointer,
        keys_lo: Pointer,
        keys_hi: Pointer,
        wants: Pointer,
        verdicts: Pointer,
        count: int,
        base_offset: int,
        /,
    ) -> None: ...
    def insert_ids(
        self,
        table: Pointer,
        keys_lo: Pointer,
        keys_hi: Pointer,
        fingerprints: Pointer,
        offsets: Pointer,
        begin: int,
        count: int,
        keep_offset: int,
        /,
    ) -> int: ...
    def id_shard(self, table: Pointer, lo: int, /) -> int: ...
    def count_ids(self, table: Pointer, number: int, lowest: int, past: int, /) -> int: ...
    def collect_ids(self, table: Pointer, number: int, lowest: int, past: int, out: Pointer, /) -> int: ...
    def refill_ids(self, table: Pointer, number: int, entries: Pointer, count: int, /) -> None: ...
    def truncate_ids(self, table: Pointer, number: int, lowest: int, /) -> int: ...
    def drop_renewed_ids(self, table: Pointer, number: int, lowest: int, past: int, /) -> int: ...
    def skip_renewed_ids(
        self, table: Pointer, entries: Pointer, wants: Pointer, count: int, lowest: int, past: int, /
    ) -> None: ...
    def digest_ids(
        self, table: Pointer, number: int, lowest: int, past: int, has_renewed: bool, sums: Pointer, /
    ) -> None: ...
    def digest_id_entries(
        self, entries: Pointer, wants: Pointer, count: int, low: int, past: int, sums: Pointer, /
    ) -> None: ...
    def fill_id_filter(self, filter: Pointer, words: int, entries: Pointer, count: int, /) -> None: ...
    def pass_id_filter(
        self,
        filter: Pointer,
        words: int,
        keys_lo: Pointer,
        keys_hi: Pointer,
        wants: Pointer,
        count: int,
        chosen: Pointer,
        /,
    ) -> int: ...
    def locate_ids(
        self,
        fences: Pointer,
        fence_count: int,
        keys_lo: Pointer,
        chosen: Pointer,
        chosen_count: int,
        blocks: Pointer,
        /,
    ) -> None: ...
    def judge_ids_in_file(
        self,
        file: Pointer,
        blocks: Pointer,
        keys_lo: Pointer,
        keys_hi: Pointer,
        fingerprints: Pointer,
        wants: Pointer,
        chosen: Pointer,
        begin: int,
        chosen_count: int,
        floor_offset: int,
        verdicts: Pointer,
        originals: Pointer,
        unverified: Pointer,
        /,
    ) -> int: ...
    def merge_ids(
        self, source: Pointer, heads: Pointer, ends: Pointer, runs: int, floor_offset: int, out: Pointer, /
    ) -> int: ...
    def has_renewed_ids(self, entries: Pointer, count: int, /) -> bool: ...
    def judge_chunks(
        self,
        table: Pointer,
        chunks: Pointer,
        count: int,
        now_ns: int,
        record_base: int,
        verdicts: Pointer,
        first_offsets: Pointer,
        record_bases: Pointer,
        /,
    ) -> int: ...
    def insert_chunks(self, table: Pointer, entries: Pointer, begin: int, count: int, /) -> int: ...
    def chunk_shard(self, table: Pointer, producer: int, /) -> int: ...
    def collect_chunks(
        self,
        table: Pointer,
        number: int,
        committed_end: int,
        committed_ns: int,
        kept_ns: int,
        log_end: int,
        out: Pointer,
        heads: Pointer,
        /,
    ) -> int: ...
    def refill_chunks(self, table: Pointer, number: int, entries: Pointer, count: int, /) -> int: ...
    def digest_chunks(self, entries: Pointer, count: int, sums: Pointer, /) -> None: ...
    def judge_fresh_payload(
        self,
        judge: Address,
        metrics: Address,
        context: Address,
        billings: Address,
        payload: Address,
        length: int,
        /,
    ) -> int: ...
    def find_value(self, dimensions: Pointer, text: Pointer, length: int, owner: int, /) -> int: ...
    def find_erased_value(self, dimensions: Pointer, since: int, owner: int, /) -> int: ...
    def find_combination(
        self, dimensions: Pointer, metric: int, width: int, set: Pointer, length: int, offset: int, /
    ) -> int: ...
    def add_value(
        self, dimensions: Pointer, text: Pointer, length: int, owner: int, since: int, /
    ) -> int: ...
    def reindex_combinations(self, dimensions: Pointer, number: int, /) -> int: ...
    def reindex_values(self, dimensions: Pointer, number: int, /) -> int: ...
    def read_combinations(
        self, dimensions: Pointer, numbers: Pointer, count: int, found: Pointer, /
    ) -> int: ...
    def read_values(
        self,
        dimensions: Pointer,
        numbers: Pointer,
        count: int,
        found: Pointer,
        pool: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def mask_combinations(
        self, combinations: Pointer, choices: Pointer, choice_count: int, mask: Pointer, count: int, /
    ) -> None: ...
    def choose_erased_values(
        self, dimensions: Pointer, is_used: Pointer, next_owners: Pointer, serial: int, serials: Pointer, /
    ) -> int: ...
    def pack_combinations(
        self, combinations: Pointer, first: int, count: int, salt: int, rows: Pointer, /
    ) -> None: ...
    def pack_values(
        self,
        values: Pointer,
        pool: Pointer,
        first: int,
        count: int,
        text_position: int,
        salt: int,
        rows: Pointer,
        /,
    ) -> None: ...
    def list_index_entries(
        self, dimensions: Pointer, of_values: bool, first: int, end: int, entries: Pointer, /
    ) -> int: ...
    def seal_index_lines(self, lines: Pointer, count: int, position: int, salt: int, /) -> None: ...
    def find_damaged_dimensions(self, file: Pointer, combinations: int, values: int, /) -> int: ...
    def list_property_sets(
        self,
        data: Pointer,
        columns: Pointer,
        verdicts: Pointer,
        slots: Pointer,
        schemas: Pointer,
        skips_repeats: bool,
        sets: Pointer,
        /,
    ) -> int: ...
    def read_property_sets(
        self,
        dimensions: Pointer,
        reading: int,
        data: Pointer,
        sets: Pointer,
        count: int,
        is_unreadable: Pointer,
        /,
    ) -> int: ...
    def fold_events(
        self,
        data: Pointer,
        columns: Pointer,
        verdicts: Pointer,
        first: int,
        base_offset: int,
        append_ns: int,
        slots: Pointer,
        schemas: Pointer,
        dimensions: Pointer,
        fold: Pointer,
        billings: Pointer,
        memo: Pointer,
        memo_length: int,
        /,
    ) -> int: ...
    def replace_cells(
        self, cells: Pointer, first: int, count: int, schemas: Pointer, dimensions: Pointer, fold: Pointer, /
    ) -> int: ...
    def replace_set_entries(self, members: Pointer, count: int, fold: Pointer, /) -> None: ...
    def apply_reached_totals(
        self,
        totals: Pointer,
        first: int,
        count: int,
        metric: int,
        time: int,
        offset: int,
        append_ns: int,
        schemas: Pointer,
        dimensions: Pointer,
        fold: Pointer,
        billings: Pointer,
        /,
    ) -> int: ...
    def locate_run_columns(
        self, data: Pointer, size: int, batches: Pointer, count: int, columns: Pointer, /
    ) -> int: ...
    def chunks_of_run(
        self, data: Pointer, batches: Pointer, count: int, columns: Pointer, chunks: Pointer, /
    ) -> int: ...
    def fold_run(
        self,
        data: Pointer,
        batches: Pointer,
        count: int,
        columns: Pointer,
        position: Pointer,
        slots: Pointer,
        has_dimensions: bool,
        schemas: Pointer,
        dimensions: Pointer,
        fold: Pointer,
        billings: Pointer,
        memo: Pointer,
        memo_length: int,
        /,
    ) -> None: ...
    def list_run_property_sets(
        self,
        data: Pointer,
        batches: Pointer,
        count: int,
        columns: Pointer,
        slots: Pointer,
        schemas: Pointer,
        sets: Pointer,
        /,
    ) -> int: ...
    def has_unknown_metric(
        self, data: Pointer, columns: Pointer, verdicts: Pointer, slots: Pointer, /
    ) -> bool: ...
    def reindex_cells(self, fold: Pointer, row: int, /) -> int: ...
    def reindex_set_entries(self, fold: Pointer, row: int, /) -> int: ...
    def check_references(self, fold: Pointer, metrics: int, combinations: int, /) -> int: ...
    def add_to_levels(
        self, fold: Pointer, schemas: Pointer, cells: Pointer, first: int, end: int, /
    ) -> int: ...
    def scan_levels(
        self,
        fold: Pointer,
        metric: int,
        by_combination: bool,
        keeps_zero: bool,
        found: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def find_new_values(
        self,
        data: Pointer,
        columns: Pointer,
        slots: Pointer,
        append_ns: int,
        schemas: Pointer,
        free_keys: Pointer,
        free_key_starts: Pointer,
        dimensions: Pointer,
        rated: Pointer,
        fold: Pointer,
        with_combinations: bool,
        with_sets: bool,
        value_bytes: int,
        sizes: Pointer,
        keys: Pointer,
        /,
    ) -> None: ...
    def accounts_of_records(self, file: Pointer, first: int, end: int, accounts: Pointer, /) -> int: ...
    def load_group(
        self, fold: Pointer, file: int, record: int, length: int, done: int, combination_count: int, /
    ) -> int: ...
    def copy_groups(
        self,
        fold: Pointer,
        schemas: Pointer,
        file: int,
        record: int,
        end: int,
        kind: int,
        first_start: int,
        end_start: int,
        combination_count: int,
        copy: Pointer,
        /,
    ) -> int: ...
    def count_shadowed_groups(self, fold: Pointer, rows: int, counts: Pointer, /) -> bool: ...
    def first_record_of_kind(self, file: Pointer, kind: int, account: int, /) -> int: ...
    def find_damaged_block(self, file: Pointer, first: int, end: int, /) -> int: ...
    def read_cell_end_times(
        self, fold: Pointer, schemas: Pointer, rows: Pointer, count: int, ends: Pointer, touched: Pointer, /
    ) -> None: ...
    def collect_groups(
        self,
        fold: Pointer,
        schemas: Pointer,
        first: int,
        end: int,
        cutoff: Pointer,
        records: Pointer,
        record_capacity: int,
        groups: Pointer,
        group_capacity: int,
        group_records_max: int,
        set_sizes: Pointer,
        size_count: int,
        set_groups: Pointer,
        counts: Pointer,
        /,
    ) -> int: ...
    def count_set_entries(
        self, fold: Pointer, first: int, end: int, sizes: Pointer, size_count: int, /
    ) -> None: ...
    def copy_set_entries(
        self,
        fold: Pointer,
        first: int,
        end: int,
        set_groups: Pointer,
        set_count: int,
        groups: Pointer,
        records: Pointer,
        entry_rows: Pointer,
        /,
    ) -> None: ...
    def evict_groups(
        self,
        fold: Pointer,
        schemas: Pointer,
        groups: Pointer,
        first: int,
        end: int,
        records: Pointer,
        entry_rows: Pointer,
        /,
    ) -> int: ...
    def drop_groups(self, fold: Pointer, floors: Pointer, floor_count: int, /) -> None: ...
    def drop_set_entries_of(
        self, fold: Pointer, first: int, end: int, accounts: Pointer, count: int, /
    ) -> None: ...
    def copy_used_rows(
        self, fold: Pointer, cells: Pointer, members: Pointer, rows: Pointer, new_rows: Pointer, /
    ) -> int: ...
    def gather_groups(
        self,
        groups: Pointer,
        order: Pointer,
        first: int,
        end: int,
        records: Pointer,
        out: Pointer,
        capacity: int,
        count: Pointer,
        /,
    ) -> int: ...
    def pack_groups(
        self,
        records: Pointer,
        count: int,
        blocks: Pointer,
        first_block: int,
        stats: Pointer,
        index: Pointer,
        filter: Pointer,
        filter_lines: int,
        /,
    ) -> None: ...
    def finish_last_block(self, blocks: Pointer, first_block: int, stats: Pointer, /) -> None: ...
    def merge_groups(
        self,
        files: Pointer,
        file_count: int,
        cursors: Pointer,
        lengths: Pointer,
        checked: Pointer,
        out: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def list_period_reads(
        self,
        fold: Address,
        schemas: Address,
        metric: int,
        account: int,
        time: int,
        wanted: Address,
        capacity: int,
        /,
    ) -> int: ...
    def list_event_reads(
        self,
        data: Pointer,
        columns: Pointer,
        verdicts: Pointer,
        append_ns: int,
        slots: Pointer,
        schemas: Pointer,
        fold: Pointer,
        billings: Pointer,
        wanted: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def list_run_reads(
        self,
        data: Pointer,
        batches: Pointer,
        count: int,
        columns: Pointer,
        slots: Pointer,
        schemas: Pointer,
        fold: Pointer,
        billings: Pointer,
        wanted: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def find_unreadable_events(
        self,
        data: Pointer,
        columns: Pointer,
        append_ns: int,
        slots: Pointer,
        schemas: Pointer,
        fold: Pointer,
        billings: Pointer,
        is_damaged: Pointer,
        /,
    ) -> bool: ...
    def are_changes_readable(
        self, changes: Pointer, count: int, schemas: Pointer, fold: Pointer, billings: Pointer, /
    ) -> bool: ...
    def blocks_of_groups(self, files: Pointer, wanted: Pointer, count: int, blocks: Pointer, /) -> None: ...
    def draw_events(
        self,
        data: Pointer,
        columns: Pointer,
        verdicts: Pointer,
        first: int,
        last: int,
        base_offset: int,
        append_ns: int,
        slots: Pointer,
        kept: Pointer,
        ledger: Pointer,
        /,
    ) -> int: ...
    def draw_cost(
        self,
        ledger: Pointer,
        account: int,
        feature: int,
        cost: int,
        time: int,
        event_offset: int,
        offset: int,
        append_ns: int,
        /,
    ) -> bool: ...
    def add_cost(
        self,
        ledger: Pointer,
        account: int,
        feature: int,
        source: int,
        cost: int,
        time: int,
        offset: int,
        append_ns: int,
        /,
    ) -> bool: ...
    def find_grant_change_times(
        self, ledger: Pointer, account: int, feature: int, offset: int, append_ns: int, instants: Pointer, /
    ) -> bool: ...
    def last_grant_change_time(self, ledger: Pointer, account: int, feature: int, now: int, /) -> int: ...
    def cost_of_events(
        self,
        data: Pointer,
        columns: Pointer,
        verdicts: Pointer,
        first: int,
        last: int,
        append_ns: int,
        slots: Pointer,
        account: int,
        feature: int,
        ledger: Pointer,
        /,
    ) -> int: ...
    def touches_stale_chain(
        self, data: Pointer, columns: Pointer, features: Pointer, ledger: Pointer, /
    ) -> bool: ...
    def flag_chains_stale(
        self, ledger: Pointer, firsts: Pointer, done: int, count: int, offset: int, /
    ) -> int: ...
    def add_default_allowance(self, ledger: Pointer, account: int, feature: int, offset: int, /) -> int: ...
    def add_usage_row(self, ledger: Pointer, offset: int, first: int, /) -> int: ...
    def allocate_side_row(self, ledger: Pointer, row: int, /) -> None: ...
    def drop_usage_row(self, ledger: Pointer, offset: int, row: int, /) -> None: ...
    def drop_month(self, ledger: Pointer, offset: int, row: int, /) -> None: ...
    def count_usage_rows(self, ledger: Pointer, first: int, /) -> int: ...
    def has_usage_from(self, ledger: Pointer, first: int, time: int, /) -> bool: ...
    def save_usage_row(self, ledger: Pointer, offset: int, row: int, /) -> None: ...
    def renew_windows(
        self,
        ledger: Pointer,
        accounts: Pointer,
        first: int,
        last: int,
        feature: int,
        offset: int,
        append_ns: int,
        arms: bool,
        /,
    ) -> int: ...
    def list_renewals(
        self,
        data: Pointer,
        columns: Pointer,
        slots: Pointer,
        now: int,
        ledger: Pointer,
        accounts: Pointer,
        features: Pointer,
        /,
    ) -> int: ...
    def count_within_renewals(
        self, ledger: Pointer, accounts: Pointer, count: int, feature: int, now: int, most: int, /
    ) -> int: ...
    def is_refusal_alert_due(self, ledger: Pointer, account: int, feature: int, now: int, /) -> bool: ...
    def raise_refusal_alert(
        self, ledger: Pointer, account: int, feature: int, offset: int, append_ns: int, /
    ) -> None: ...
    def read_balance(
        self, ledger: Pointer, account: int, feature: int, now: int, balance: Pointer, /
    ) -> None: ...
    def read_balances(
        self,
        ledger: Pointer,
        accounts: Pointer,
        features: Pointer,
        count: int,
        now: int,
        balances: Pointer,
        /,
    ) -> None: ...
    def first_grant(self, ledger: Pointer, account: int, feature: int, /) -> int: ...
    def find_grant_with_id(
        self, ledger: Pointer, id: Pointer, length: int, first: int, end: int, /
    ) -> int: ...
    def judge_grants(
        self,
        data: Pointer,
        columns: Pointer,
        events: Pointer,
        pattern_of: Pointer,
        count: int,
        patterns: Pointer,
        ledger: Pointer,
        verdicts: Pointer,
        /,
    ) -> None: ...
    def make_grants(
        self,
        data: Pointer,
        columns: Pointer,
        events: Pointer,
        pattern_of: Pointer,
        done: int,
        count: int,
        patterns: Pointer,
        base_offset: int,
        ledger: Pointer,
        /,
    ) -> int: ...
    def save_grant(self, ledger: Pointer, offset: int, row: int, /) -> None: ...
    def save_month(self, ledger: Pointer, offset: int, row: int, /) -> None: ...
    def find_month(self, ledger: Pointer, first: int, time: int, /) -> int: ...
    def add_month(self, ledger: Pointer, offset: int, first: int, start: int, end: int, /) -> int: ...
    def queue_overage(
        self,
        ledger: Pointer,
        offset: int,
        account: int,
        feature: int,
        time: int,
        value: int,
        withheld: int,
        /,
    ) -> None: ...
    def index_grants(self, ledger: Pointer, row: int, /) -> int: ...
    def roll_back_grants(self, ledger: Pointer, offset: int, /) -> None: ...
    def roll_back_grant_copy(self, ledger: Pointer, offset: int, copy: Pointer, /) -> int: ...
    def roll_back_months(self, ledger: Pointer, offset: int, months: Pointer, /) -> int: ...
    def roll_back_usage_rows(self, ledger: Pointer, offset: int, usages: Pointer, /) -> int: ...
    def digest_grants(self, grants: Pointer, count: int, /) -> int: ...
    def judge_caps(
        self, caps: Address, ledger: Address, asked: Address, set: Address, length: int, /
    ) -> int: ...
    def find_uncounted_values(
        self,
        data: Pointer,
        columns: Pointer,
        first: int,
        append_ns: int,
        features: Pointer,
        ledger: Pointer,
        caps: Pointer,
        short_bytes: int,
        sizes: Pointer,
        keys: Pointer,
        /,
    ) -> int: ...
    def count_events_for_caps(
        self,
        data: Pointer,
        columns: Pointer,
        verdicts: Pointer,
        first: int,
        last: int,
        base_offset: int,
        append_ns: int,
        slots: Pointer,
        others: Pointer,
        length: int,
        ledger: Pointer,
        caps: Pointer,
        /,
    ) -> int: ...
    def correct_counts(
        self,
        caps: Pointer,
        ledger: Pointer,
        first_rule: int,
        asked: Pointer,
        set: Pointer,
        length: int,
        stored_ns: int,
        offset: int,
        /,
    ) -> bool: ...
    def read_cap(
        self,
        caps: Pointer,
        ledger: Pointer,
        rule: int,
        account: int,
        feature: int,
        now: int,
        found: Pointer,
        /,
    ) -> None: ...
    def find_cap_window(
        self, caps: Pointer, ledger: Pointer, rule: int, account: int, time: int, found: Pointer, /
    ) -> None: ...
    def check_budgets(
        self, caps: Pointer, ledger: Pointer, first: int, last: int, append_ns: int, /
    ) -> int: ...
    def alert_full_budgets(
        self,
        caps: Pointer,
        ledger: Pointer,
        account: int,
        feature: int,
        amount: int,
        offset: int,
        append_ns: int,
        /,
    ) -> int: ...
    def assigned_caps(
        self, caps: Pointer, ledger: Pointer, account: int, feature: int, now: int, until_ns: Pointer, /
    ) -> int: ...
    def assign_caps(self, caps: Pointer, account: int, feature: int, rule: int, until_ns: int, /) -> bool: ...
    def roll_back_counts(self, caps: Pointer, offset: int, /) -> None: ...
    def copy_counts(
        self,
        counts: Pointer,
        texts: Pointer,
        rows: Pointer,
        count: int,
        kept: Pointer,
        kept_texts: Pointer,
        /,
    ) -> int: ...
    def index_counts(self, caps: Pointer, row: int, /) -> int: ...
    def digest_counts(self, counts: Pointer, texts: Pointer, count: int, /) -> int: ...
    def account_day_costs(
        self,
        rates: Pointer,
        fold: Pointer,
        schemas: Pointer,
        dimensions: Pointer,
        account: int,
        slot: int,
        first: int,
        end: int,
        found: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def all_day_costs(
        self,
        rates: Pointer,
        fold: Pointer,
        dimensions: Pointer,
        first: int,
        end: int,
        row: Pointer,
        found: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def add_spend(self, spend: Pointer, sum_count: int, costs: Pointer, count: int, /) -> int: ...
    def index_spend(self, spend: Pointer, sum_count: int, /) -> None: ...
    def find_spend_ranges(self, spend: Pointer, costs: Pointer, count: int, found: Pointer, /) -> None: ...
    def running_total(
        self, fold: Address, schemas: Address, metric: int, account: int, time: int, found: Address, /
    ) -> bool: ...
    def period_cell(self, fold: Address, metric: int, account: int, start: int, found: Address, /) -> int: ...
    def read_time_weighted_period(
        self,
        fold: Address,
        schemas: Address,
        metric: int,
        account: int,
        time: int,
        carries_over: bool,
        found: Address,
        /,
    ) -> bool: ...
    def merge_days(
        self,
        fold: Pointer,
        schemas: Pointer,
        dimensions: Pointer,
        account: int,
        metric: int,
        first: int,
        end: int,
        choices: Pointer,
        choice_count: int,
        by: Pointer,
        by_count: int,
        per_day: bool,
        groups: Pointer,
        merged: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def rank_period_cells(
        self, fold: Pointer, metric: int, start: int, rank_by: int, heap: Pointer, capacity: int, /
    ) -> int: ...
    def scan_days(
        self,
        fold: Pointer,
        dimensions: Pointer,
        metric: int,
        first: int,
        end: int,
        choices: Pointer,
        choice_count: int,
        found: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def scan_accounts(
        self,
        fold: Pointer,
        schemas: Pointer,
        firsts: Pointer,
        start: int,
        end: int,
        lowest: int,
        found: Pointer,
        capacity: int,
        /,
    ) -> int: ...
    def scan_periods(
        self, fold: Pointer, metric: int, first: int, end: int, found: Pointer, capacity: int, /
    ) -> int: ...
    def digest_state(self, fold: Pointer, dimensions: Pointer, uids: Pointer, /) -> int: ...
    def digest_set_entries_of(
        self, fold: Pointer, uids: Pointer, accounts: Pointer, count: int, /
    ) -> int: ...
    def read_period_usage(
        self,
        ledger: Pointer,
        account: int,
        feature: int,
        now: int,
        every: int,
        start: int,
        end: int,
        sums: Pointer,
        /,
    ) -> bool: ...
    def list_accounts(
        self, ledger: Pointer, feature: int, row: Pointer, end: int, accounts: Pointer, capacity: int, /
    ) -> int: ...
    def read_accounts(
        self,
        ledger: Pointer,
        caps: Pointer,
        fold: Pointer,
        schemas: Pointer,
        dimensions: Pointer,
        sources: Pointer,
        source_count: int,
        feature: int,
        now: int,
        rows: Pointer,
        count: int,
        cells_max: int,
        /,
    ) -> int: ...
    def estimate_from_sums(
        self,
        schemas: Address,
        recent: Address,
        asked: Address,
        balances: Address,
        count: int,
        found: Address,
        /,
    ) -> None: ...
    def usage_at_pace(self, schemas: Address, pace: Address, time: int, /) -> int: ...
    def time_at_pace(self, schemas: Address, pace: Address, usage: int, /) -> int: ...
    def read_recent_costs(
        self,
        ledger: Address,
        fold: Address,
        schemas: Address,
        dimensions: Address,
        sources: Address,
        source_count: int,
        account: int,
        now: int,
        found: Address,
        /,
    ) -> int: ...
    def scan_totals(
        self,
        scan: Pointer,
        data: Pointer,
        size: int,
        records: Pointer,
        record_count: int,
        code: Pointer,
        code_length: int,
        match: Pointer,
        memo: Pointer,
        /,
    ) -> int: ...
    def select_events(
        self,
        data: Pointer,
        size: int,
        records: Pointer,
        record_count: int,
        choice: Pointer,
        code: Pointer,
        code_length: int,
        match: Pointer,
        hits: Pointer,
        capacity: int,
        state: Pointer,
        /,
    ) -> int: ...
    def describe_events(
        self, data: Pointer, size: int, records: Pointer, hits: Pointer, count: int, events: Pointer, /
    ) -> None: ...
    def count_unaccepted_events(
        self,
        data: Pointer,
        size: int,
        records: Pointer,
        record_count: int,
        choice: Pointer,
        code: Pointer,
        code_length: int,
        match: Pointer,
        counts: Pointer,
        /,
    ) -> int: ...
    def index_scan_rows(self, rows: Pointer, count: int, index: Pointer, size: int, /) -> None: ...
    def index_scan_groups(
        self, groups: Pointer, count: int, row_width: int, width: int, index: Pointer, size: int, /
    ) -> None: ...
    def index_scan_values(
        self, pool: Pointer, values: Pointer, count: int, index: Pointer, size: int, /
    ) -> None: ...
    def rehash_scan_uniques(
        self, old: Pointer, old_capacity: int, uniques: Pointer, capacity: int, /
    ) -> None: ...
    def add_days_to_rows(
        self,
        scan: Pointer,
        fold: Pointer,
        ranges: Pointer,
        signs: Pointer,
        metrics: int,
        groups: Pointer,
        begin: int,
        lacking: Pointer,
        /,
    ) -> int: ...
    def add_periods_to_rows(
        self,
        scan: Pointer,
        fold: Pointer,
        signs: Pointer,
        metrics: int,
        starts: Pointer,
        buckets: Pointer,
        count: int,
        begin: int,
        /,
    ) -> int: ...
    def rank_rows(self, rows: Pointer, used: int, rank_by: int, heap: Pointer, capacity: int, /) -> int: ...
    def plan_buckets(
        self,
        schemas: Pointer,
        metric: int,
        starts: Pointer,
        ends: Pointer,
        count: int,
        low: int,
        high: int,
        use_period: bool,
        use_days: bool,
        plans: Pointer,
        /,
    ) -> None: ...
    def scan_archived(
        self, scan: Pointer, events: Pointer, first: int, last: int, memo: Pointer, /
    ) -> int: ...
    def select_archived(self, events: Pointer, choice: Pointer, last: int, found: Pointer, /) -> int: ...
    def number_property_values(
        self,
        data: Pointer,
        sets: Pointer,
        count: int,
        key: Pointer,
        key_length: int,
        index: Pointer,
        index_size: int,
        values: Pointer,
        found: Pointer,
        /,
    ) -> int: ...
    def property_sets_from_json(
        self, data: Pointer, ends: Pointer, count: int, out: Pointer, capacity: int, bounds: Pointer, /
    ) -> int: ...
    def encode_text_values(
        self, kinds: Pointer, data: Pointer, ends: Pointer, count: int, out: Pointer, bounds: Pointer, /
    ) -> int: ...
    def index_codes(self, table: Pointer, count: int, /) -> None: ...
    def decode_records(
        self, data: Pointer, size: int, records: Pointer, count: int, codes: Pointer, to: Pointer, /
    ) -> int: ...
    def write_ids(
        self, data: Pointer, spans: Pointer, count: int, pool: Pointer, ends: Pointer, /
    ) -> int: ...
    def write_texts(
        self, data: Pointer, spans: Pointer, count: int, pool: Pointer, ends: Pointer, /
    ) -> int: ...
    def copy_property_sets(self, data: Pointer, sets: Pointer, count: int, pool: Pointer, /) -> None: ...
    def list_property_set_entries(
        self,
        numbers: Pointer,
        metrics: Pointer,
        rows: int,
        alike: Pointer,
        sets: Pointer,
        bytes_max: int,
        memo: Pointer,
        entries: Pointer,
        found: Pointer,
        entry_count: Pointer,
        /,
    ) -> int: ...
    def property_sets_to_json(
        self,
        data: Pointer,
        entries: Pointer,
        count: int,
        declared: Pointer,
        declared_pool: Pointer,
        declared_ends: Pointer,
        other_pool: Pointer,
        other_ends: Pointer,
        /,
    ) -> None: ...
    def parse_ids(
        self, kinds: Pointer, data: Pointer, bounds: Pointer, count: int, out: Pointer, ends: Pointer, /
    ) -> int: ...
    def merge_property_sets(
        self, data: Pointer, declared: Pointer, other: Pointer, count: int, out: Pointer, ends: Pointer, /
    ) -> None: ...
    def are_keys_sorted(self, key: Pointer, count: int, /) -> bool: ...
    def sort_rows_by_key(
        self, key: Pointer, count: int, bits: int, order: Pointer, spare: Pointer, /
    ) -> bool: ...
    def merge_sorted_rows(
        self,
        uid: Pointer,
        account: Pointer,
        time: Pointer,
        at: Pointer,
        ends: Pointer,
        run_count: int,
        order: Pointer,
        count: int,
        /,
    ) -> int: ...
    def digest_texts(self, pool: Pointer, ends: Pointer, count: int, keys: Pointer, /) -> None: ...
    def digest_rows(self, words: Pointer, count: int, width: int, keys: Pointer, /) -> None: ...
    def count_key_occurrences(
        self, keys: Pointer, count: int, table: Pointer, capacity: int, free_entries: int, numbers: Pointer, /
    ) -> int: ...
    def rehash_key_counts(
        self, table: Pointer, capacity: int, larger: Pointer, larger_capacity: int, /
    ) -> None: ...
    def count_json_values(self, text: Pointer, length: int, /) -> int: ...
    def count_protobuf_messages(self, data: Pointer, length: int, field_types: Pointer, /) -> int: ...
