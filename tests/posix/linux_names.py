"""The names of Python's library that Linux has and macOS lacks, or that POSIX doesn't define.

A pattern for each module.
"""

LINUX_NAMES = {
    "os": r"RWF_\w+|p(read|write)v|fdatasync|posix_f\w+|POSIX_FADV_\w+"
    r"|O_(DIRECT|TMPFILE|PATH|NOATIME|RSYNC|LARGEFILE|ASYNC)"
    r"|sched_(?!yield|get_priority)\w+|SCHED_(IDLE|BATCH)|pidfd_\w+|P_PIDFD"
    r"|waitid|pipe2|memfd_create|eventfd\w*|timerfd_\w+"
    r"|splice|copy_file_range|getrandom|\w+xattr|[gs]etres[ug]id|unshare|setns",
    "time": r"CLOCK_(BOOTTIME|TAI)|pthread_getcpuclockid",
    "fcntl": r"F_[GS]ET(SIG|LEASE|PIPE_SZ)|F_NOTIFY|F_\w+_SEALS|FICLONE\w*",
    "mmap": r"MAP_(NORESERVE|POPULATE|STACK|DENYWRITE|EXECUTABLE)"
    r"|MADV_(?!NORMAL|RANDOM|SEQUENTIAL|WILLNEED|DONTNEED)\w+",
    "resource": r"prlimit|RUSAGE_THREAD|RLIMIT_(MSGQUEUE|NICE|RTPRIO|RTTIME|SIGPENDING)",
    "select": r"epoll|EPOLL\w+",
    "signal": r"pidfd_send_signal|sigwaitinfo|sigtimedwait|SIG(RTMIN|RTMAX|PWR|POLL|STKFLT|CLD)",
    # macOS names SOCK_SEQPACKET, but has no such local sockets.
    "socket": r"TCP_(KEEPIDLE|CORK|QUICKACK|USER_TIMEOUT|DEFER_ACCEPT|INFO|CONGESTION)|MSG_MORE"
    r"|SO_(PEERCRED|PASSCRED|DOMAIN|PROTOCOL|MARK|PRIORITY)|SOCK_(CLOEXEC|NONBLOCK|SEQPACKET)|AF_NETLINK",
}
GLIBC_NAMES = r"statx|mallopt|malloc_trim|prctl|mremap|fallocate|sync_file_range|syscall"
