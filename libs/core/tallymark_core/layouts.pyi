# `make signatures` writes this file from `native/tallymark_core.h`, which says what each field is.

LAYOUTS: dict[str, dict[str, int]]

class Columns:
    EVENTS: int
    CHUNKS: int
    METRICS: int
    PROPERTY_SETS: int
    CHUNK_TABLE: int
    METRIC_ENDS: int
    METRIC_BYTES: int
    PROPERTY_ENDS: int
    PROPERTY_BYTES: int
    AT: int
    ID_ENDS: int
    ID_BYTES: int
    TEXT_ENDS: int
    TEXT_BYTES: int
    END: int
    ENCODING: int
    WORDS: int

class Splitter:
    PARTITION_COUNT: int
    SEED: int
    FACTS: int
    PART: int
    OUT: int
    OUT_SIZE: int
    WORDS: int

class Interval:
    START: int
    END: int
    WORDS: int

class Calendar:
    KIND: int
    FIRST: int
    COUNT: int
    STEP: int
    WORDS: int

class Metric:
    AGGREGATION: int
    UNIQUE_TYPE: int
    DIMENSIONS: int
    THRESHOLDS: int
    GRACE_NS: int
    PERIOD: int
    PERIOD_KIND: int
    PERIOD_FIRST: int
    PERIOD_COUNT: int
    PERIOD_STEP: int
    DAY: int
    DAY_KIND: int
    DAY_FIRST: int
    DAY_COUNT: int
    DAY_STEP: int
    WORDS: int

class Total:
    LO: int
    HI: int
    WORDS: int

class Threshold:
    VALUE: int
    VALUE_LO: int
    VALUE_HI: int
    RECURRING: int
    WORDS: int

class LastIntervals:
    PERIOD: int
    PERIOD_START: int
    PERIOD_END: int
    DAY: int
    DAY_START: int
    DAY_END: int
    WORDS: int

class Schemas:
    METRICS: int
    BOUNDS: int
    CACHE: int
    UIDS: int
    THRESHOLDS: int
    COUNT: int
    WORDS: int

class Shards:
    WORDS: int
    STRIDE: int
    CAPACITY: int
    LIMIT: int
    USED: int
    SALT: int

class Id:
    LO: int
    HI: int
    FINGERPRINT: int
    MARK: int
    WORDS: int

class IdFile:
    ENTRIES: int
    COUNT: int
    FENCES: int
    BLOCKS: int
    VERIFIED: int
    WORDS: int

class Chunk:
    PRODUCER: int
    SEQUENCE: int
    PACKED: int
    MARK: int
    RECORD_BASE: int
    APPEND_NS: int
    WORDS: int

class SentChunk:
    PRODUCER: int
    SEQUENCE: int
    PACKED: int
    FIRST_SENT_NS: int
    WORDS: int

class Moment:
    BASE_OFFSET: int
    APPEND_NS: int
    SEALING_NS: int
    FLOOR_OFFSET: int
    KEEP_OFFSET: int
    WORDS: int

class Judge:
    CHUNKS: int
    IDS: int
    COLUMNS: int
    TIMES: int
    WORDS: int

class PayloadMetrics:
    SLOTS: int
    SCHEMAS: int
    CALENDAR: int
    WORDS: int

class Cell:
    ACCOUNT: int
    START: int
    KEY: int
    METRIC: int
    COUNT: int
    LO: int
    HI: int
    MIN: int
    MAX: int
    LAST_VALUE: int
    LAST_TIME: int
    LAST_OFFSET: int
    LINKS: int
    NEXT: int
    FIRED: int
    WORDS: int

class Member:
    OWNER: int
    LO: int
    HI: int
    TIME: int
    OFFSET: int
    WORDS: int

class Alert:
    ACCOUNT: int
    METRIC: int
    PERIOD: int
    PERIOD_START: int
    PERIOD_END: int
    VALUE: int
    VALUE_LO: int
    VALUE_HI: int
    FIRST_MULTIPLE: int
    FIRST_MULTIPLE_LO: int
    FIRST_MULTIPLE_HI: int
    LAST_MULTIPLE: int
    LAST_MULTIPLE_LO: int
    LAST_MULTIPLE_HI: int
    OFFSET: int
    APPEND_NS: int
    WORDS: int

class Counters:
    CELLS: int
    MEMBERS: int
    ROWS: int
    ALERTS: int
    FREE_CELLS: int
    FREE_CELL: int
    FREE_ROWS: int
    SPILLED: int
    FREE_MEMBERS: int
    FREE_MEMBER: int
    SPILLED_MEMBERS: int
    NEED: int
    NEED_FILE: int
    NEED_RECORD: int
    LOADED: int
    ALERT_BASE: int
    ORDERED_FROM: int
    ORDERED_SINCE: int
    WORDS: int

class UnitBlock:
    RECORDS: int
    RECORDS_ACCOUNT: int
    RECORDS_START: int
    RECORDS_KEY: int
    RECORDS_METRIC: int
    RECORDS_COUNT: int
    RECORDS_LO: int
    RECORDS_HI: int
    RECORDS_MIN: int
    RECORDS_MAX: int
    RECORDS_LAST_VALUE: int
    RECORDS_LAST_TIME: int
    RECORDS_LAST_OFFSET: int
    RECORDS_LINKS: int
    RECORDS_NEXT: int
    RECORDS_FIRED: int
    COUNT: int
    CHECKSUM: int
    ZEROS: int
    WORDS: int

class UnitName:
    KIND: int
    ACCOUNT: int
    START: int
    WORDS: int

class StoredMember:
    LO: int
    HI: int
    TIME: int
    OFFSET: int
    WORDS: int

class UnitFile:
    BLOCKS: int
    RECORDS: int
    BLOCK_COUNT: int
    INDEX: int
    FILTER: int
    FILTER_LINES: int
    FIRST_START: int
    LAST_START: int
    WORDS: int

class Dimension:
    KEY_START: int
    KEY_END: int
    ANY: int
    WORDS: int

class Combination:
    METRIC: int
    WORDS: int

class DimensionValue:
    OWNER: int
    START: int
    END: int
    SINCE: int
    WORDS: int

class DimensionCounters:
    COMBINATIONS: int
    VALUES: int
    POOL_BYTES: int
    WORDS: int

class Choice:
    DIMENSION: int
    CODE: int
    WORDS: int

class Memo:
    ASKED: int
    COMBINATION: int
    WORDS: int

class Batch:
    PAYLOAD: int
    PAYLOAD_BYTES: int
    VERDICTS: int
    VERDICTS_END: int
    BASE_OFFSET: int
    APPEND_NS: int
    SLOTS: int
    SLOTS_END: int
    WORDS: int

class Grant:
    ACCOUNT: int
    ID_LO: int
    ID_HI: int
    USED: int
    USED_LO: int
    USED_HI: int
    BEYOND: int
    BEYOND_LO: int
    BEYOND_HI: int
    AMOUNT: int
    STARTS_NS: int
    EXPIRES_NS: int
    WINDOW_START: int
    WINDOW_END: int
    OFFSET: int
    FEATURE: int
    EVERY: int
    WORDS: int

class GrantChange:
    OFFSET: int
    ROW: int
    BEFORE: int
    BEFORE_ACCOUNT: int
    BEFORE_ID_LO: int
    BEFORE_ID_HI: int
    BEFORE_USED: int
    BEFORE_USED_LO: int
    BEFORE_USED_HI: int
    BEFORE_BEYOND: int
    BEFORE_BEYOND_LO: int
    BEFORE_BEYOND_HI: int
    BEFORE_AMOUNT: int
    BEFORE_STARTS_NS: int
    BEFORE_EXPIRES_NS: int
    BEFORE_WINDOW_START: int
    BEFORE_WINDOW_END: int
    BEFORE_OFFSET: int
    BEFORE_FEATURE: int
    BEFORE_EVERY: int
    WORDS: int

class Draw:
    FEATURE: int
    RATE: int
    COUNTS: int
    KEY_START: int
    KEY_END: int
    FIRST_PRICE: int
    END_PRICE: int
    WORDS: int

class Price:
    START: int
    END: int
    RATE: int
    WORDS: int

class Feature:
    AMOUNT: int
    WINDOW: int
    WINDOW_START: int
    WINDOW_END: int
    UID: int
    WORDS: int

class LedgerCounters:
    GRANTS: int
    CHANGES: int
    NEED: int
    WORDS: int

class Unit:
    NAME: int
    NAME_KIND: int
    NAME_ACCOUNT: int
    NAME_START: int
    FIRST: int
    LENGTH: int
    ENTRIES: int
    FOUND: int
    MEMBERS: int
    WORDS: int

class Cut:
    LOG_TIME: int
    OVER: int
    OPEN: int
    WORDS: int

class UnitFileFigures:
    RECORDS: int
    UNITS: int
    LAST: int
    LAST_KIND: int
    LAST_ACCOUNT: int
    LAST_START: int
    FIRST_START: int
    WORDS: int

class Merged:
    ROW: int
    DAY: int
    COUNT: int
    LO: int
    HI: int
    MIN: int
    MAX: int
    LAST_VALUE: int
    LAST_TIME: int
    LAST_OFFSET: int
    WORDS: int

class Record:
    BASE_OFFSET: int
    COUNT: int
    APPEND_NS: int
    BODY: int
    LENGTH: int
    WORDS: int

class ScanRequest:
    ACCOUNT: int
    ALL_ACCOUNTS: int
    AGGREGATION: int
    UID: int
    PASS: int
    PASSES: int
    KEEP_ACCOUNTS: int
    ORDERED_FROM: int
    ORDERED_SINCE: int
    WORDS: int

class ScanState:
    RECORD: int
    EVENT: int
    ROWS: int
    GROUPS: int
    VALUES: int
    POOL: int
    UNIQUES: int
    HITS: int
    WORDS: int

class ScanRow:
    BUCKET: int
    ACCOUNT: int
    GROUP: int
    COUNT: int
    LO: int
    HI: int
    MIN: int
    MAX: int
    LAST_VALUE: int
    LAST_TIME: int
    LAST_OFFSET: int
    UNIQUES: int
    WORDS: int

class ScanUnique:
    ROW: int
    LO: int
    HI: int
    TIME: int
    OFFSET: int
    STATE: int
    WORDS: int

class ScanDimension:
    KEY_START: int
    KEY_END: int
    ANY: int
    IS_FILTERED: int
    GROUP: int
    WORDS: int

class ScanValue:
    DIMENSION: int
    START: int
    END: int
    SINCE: int
    IS_ALLOWED: int
    WORDS: int

class Scan:
    REQUEST: int
    STARTS: int
    ENDS: int
    BUCKETS: int
    INTERVAL_COUNT: int
    DIMENSIONS: int
    DIMENSION_COUNT: int
    KEYS: int
    POOL: int
    POOL_SIZE: int
    VALUES: int
    VALUE_ROOM: int
    VALUE_INDEX: int
    VALUE_INDEX_SIZE: int
    GROUPS: int
    GROUP_WIDTH: int
    GROUP_ROOM: int
    GROUP_INDEX: int
    GROUP_INDEX_SIZE: int
    ROWS: int
    ROW_ROOM: int
    ROW_INDEX: int
    ROW_INDEX_SIZE: int
    UNIQUES: int
    UNIQUE_ROOM: int
    STATE: int
    WORDS: int

class EventChoice:
    ACCOUNT: int
    ALL_ACCOUNTS: int
    UID: int
    ALL_METRICS: int
    START: int
    END: int
    FIRST_OFFSET: int
    WORDS: int

class Hit:
    RECORD: int
    EVENT: int
    WORDS: int

class EventParts:
    OFFSET: int
    APPEND_NS: int
    ACCOUNT: int
    VALUE: int
    TIME: int
    OPERATION: int
    CODE: int
    CODE_START: int
    CODE_END: int
    PROPERTIES: int
    PROPERTIES_START: int
    PROPERTIES_END: int
    ID: int
    ID_START: int
    ID_END: int
    TEXT: int
    TEXT_START: int
    TEXT_END: int
    WORDS: int

class DayRanges:
    STARTS: int
    ENDS: int
    BUCKETS: int
    COUNT: int
    SKIPPED: int
    SKIPPED_COUNT: int
    WORDS: int

class BucketPlan:
    IS_PERIOD: int
    PERIOD_START: int
    DAYS: int
    DAYS_START: int
    DAYS_END: int
    HEAD: int
    HEAD_START: int
    HEAD_END: int
    TAIL: int
    TAIL_START: int
    TAIL_END: int
    WORDS: int

class Numbers:
    VALUES: int
    STEP: int
    WORDS: int

class Places:
    VALUES: int
    STEP: int
    WORDS: int

class Bytes:
    VALUES: int
    STEP: int
    WORDS: int

class ArchivedEvents:
    COUNT: int
    TIMES: int
    OFFSETS: int
    UID: int
    UID_VALUES: int
    UID_STEP: int
    ACCOUNT: int
    ACCOUNT_VALUES: int
    ACCOUNT_STEP: int
    APPEND_NS: int
    APPEND_NS_VALUES: int
    APPEND_NS_STEP: int
    NUMBER: int
    NUMBER_VALUES: int
    NUMBER_STEP: int
    OPERATION: int
    OPERATION_VALUES: int
    OPERATION_STEP: int
    KIND: int
    KIND_VALUES: int
    KIND_STEP: int
    SET_OF: int
    SET_OF_VALUES: int
    SET_OF_STEP: int
    TEXTS: int
    TEXT_BOUNDS: int
    SETS: int
    SET_BOUNDS: int
    SINCES: int
    SINCE_COUNT: int
    WORDS: int

class Code:
    START: int
    END: int
    FIRST: int
    COUNT: int
    WORDS: int

class CodeVersion:
    OFFSET: int
    METRIC: int
    WORDS: int

class CodeTable:
    POOL: int
    CODES: int
    VERSIONS: int
    INDEX: int
    INDEX_SIZE: int
    WORDS: int

class TextPlaces:
    ID: int
    ID_START: int
    ID_END: int
    TEXT: int
    TEXT_START: int
    TEXT_END: int
    WORDS: int

class DecodingState:
    ROWS: int
    PLACES: int
    SETS: int
    SETS_BEFORE: int
    ID_BYTES: int
    TEXT_BYTES: int
    RECORD: int
    WORDS: int

class Decoding:
    WIDE: int
    NARROW: int
    ROOM: int
    PLACES: int
    SETS: int
    MEMO: int
    METRICS: int
    STATE: int
    WORDS: int

class SetEntry:
    SET: int
    SET_START: int
    SET_END: int
    METRIC: int
    WORDS: int

class DeclaredKeys:
    KEYS: int
    BOUNDS: int
    OF_METRIC: int
    WORDS: int
