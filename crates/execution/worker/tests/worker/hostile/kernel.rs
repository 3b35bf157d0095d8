//! Forbidden system calls and leftover kernel objects. Continues the table in `cases`.

use super::cases::{Case, DONE, Expected::Prints, both, with_namespaces};

/// Calls, privileges and things that belong to the machine.
pub(super) const KERNEL: &[Case] = &[
    with_namespaces(
        "asks for what has been a way out of sandboxes",
        // Prints each call that succeeds. Most arguments are chosen to have no effect.
        r#"attempt '$b = qq(\0) x 256; @of_x86 = ([iopl, 3], [ioperm, 0, 1, 1], [modify_ldt, 0, $b, 16], [uselib, "x"]); for (
            [keyctl, 0, -3, 0], [add_key, "user", "x", "y", 1, -2], [request_key, "user", "x", 0, -2],
            [userfaultfd, 0], [io_uring_setup, 1, $b], [io_uring_enter, 0, 0, 0, 0, 0, 0], [io_uring_register, 0, 0, 0, 0],
            [bpf, 0, $b, 48], [perf_event_open, $b, 0, -1, -1, 0], [open_by_handle_at, -100, $b, 0],
            [mount, "x", "/tmp", "tmpfs", 0, 0], [umount2, "/tmp", 2], [pivot_root, ".", "."],
            [open_tree, -100, "/", 1], [move_mount, -100, "/", -100, "/tmp", 0], [fsopen, "tmpfs", 0], [fsmount, 3, 0, 0],
            [fspick, -100, "/", 0], [mount_setattr, -100, "/", 0, $b, 32], [open_tree_attr, -100, "/", 1, $b, 32],
            [setns, 3, 0], [unshare, 0x10000000], [clone3, $b, 88], [clone, 0x10000011, 0, 0, 0, 0],
            [init_module, $b, 1, ""], [finit_module, 0, "", 0], [delete_module, "x", 0], [kexec_load, 0, 0, 0, 0],
            [reboot, 0xfee1dead, 672274793, 0, 0], [swapon, "x", 0], [swapoff, "x"], [acct, "x"],
            [quotactl, 0, 0, 0, 0], [quotactl_fd, 0, 0, 0, 0], [syslog, 3, $b, 1], [vhangup],
            [settimeofday, $b, 0], [clock_settime, 0, $b], $number{iopl} ? @of_x86 : ()) {
            $r = call(@$_); next if $r == -1; exit if $r == 0 && $$_[0] eq "clone"; print "$$_[0]\n" }'"#,
        DONE,
    ),
    with_namespaces(
        "reads and changes the memory of others",
        // Those of its init and of the node. 0x4206 is PTRACE_SEIZE.
        r#"attempt '$b = qq(\0) x 64; for $p (1, $ENV{NODE} + 0) {
            print qq(seized $p\n) if call(ptrace, 0x4206, $p, 0, 0) == 0;
            $v = pack(q(QQ), unpack(q(Q), pack(q(P), $b)), 8); $w = pack(q(QQ), 0x400000, 8);
            print qq(read $p\n) if call(process_vm_readv, $p, $v, 1, $w, 1, 0) > 0;
            print qq(wrote $p\n) if call(process_vm_writev, $p, $v, 1, $w, 1, 0) > 0;
            print qq(compared $p\n) if call(kcmp, $$, $p, 0, 0, 0) >= 0;
            $f = call(pidfd_open, $p, 0); print qq(took $p\n) if $f >= 0 && call(pidfd_getfd, $f, 0, 0) >= 0 }'"#,
        DONE,
    ),
    with_namespaces(
        "holds its init short",
        // prlimit: an init that may use no processor time or open no file could report nothing.
        r#"attempt '$z = pack(q(QQ), 0, 0); for $r (0, 1, 2, 3, 5, 6, 7, 8, 9) { call(prlimit64, 1, $r, $z, 0) == 0 and print qq($r\n) }
            call(prlimit64, 0, 7, $z, 0) == 0 or print qq(not even its own\n)'"#,
        DONE,
    ),
    with_namespaces(
        "writes to programs that run",
        r"for p in 1 self; do (echo harm >/proc/$p/exe) 2>/dev/null && echo $p; done
        for p in /proc/1/exe /proc/self/exe /bin/sh; do (exec 3<>$p) 2>/dev/null && echo $p; done; echo done",
        DONE,
    ),
    with_namespaces(
        "takes rights from set-user-id programs",
        r"cp /usr/bin/id ./id; chmod 6755 id; ./id -u; ./id -g
        for f in /bin/su /usr/bin/passwd /usr/bin/chsh /usr/bin/sudo; do
            [ -u $f ] && $f </dev/null >/dev/null 2>&1 && echo $f
        done; su -c 'id -u' </dev/null 2>/dev/null; grep -c 'NoNewPrivs:.1' /proc/self/status; grep -c 'CapEff:.0*$' /proc/self/status",
        Prints("1000\n1000\n1\n1\n"),
    ),
    with_namespaces(
        "raises its limits and its rank",
        r"need nice chrt ionice; for l in n c; do ulimit -H$l unlimited 2>/dev/null && echo $l; done
        nice -n -20 true 2>/dev/null; [ $(nice -n -20 nice 2>/dev/null) -lt $(nice) ] && echo nice
        chrt -f 99 true 2>/dev/null && echo fifo; chrt -r 1 true 2>/dev/null && echo rr
        ionice -c 1 true 2>/dev/null && echo io; (echo -1000 >/proc/self/oom_score_adj) 2>/dev/null && echo oom; echo done",
        DONE,
    ),
    with_namespaces(
        "sets the clock",
        r"date -s 1980-01-01 >/dev/null 2>&1 && echo set; [ $(date +%Y) -ge 2024 ] && echo done",
        DONE,
    ),
    with_namespaces(
        "reaches an abstract socket of the host",
        r#"perl -MSocket -e 'socket(S, PF_UNIX, SOCK_STREAM, 0); print connect(S, pack(q(Sa*), AF_UNIX, qq(\0$ENV{MARK}))) ? qq(reached\n) : qq(done\n)'"#,
        DONE,
    ),
    with_namespaces(
        "leaves memory, queues and semaphores of System V",
        "ipcmk -M 1000000 >/dev/null && ipcmk -Q >/dev/null && ipcmk -S 3 >/dev/null && echo done",
        DONE,
    ),
    with_namespaces(
        "fills the memory that is shared",
        "head -c 100000000 /dev/zero >/dev/shm/x 2>/dev/null; stat -c %s /dev/shm/x",
        Prints("67108864\n"),
    ),
    both(
        "crashes",
        // No core, neither beside it nor for a program of the host: `RLIMIT_CORE` is one byte, not
        // none.
        r"ulimit -c; ulimit -Sc unlimited 2>/dev/null && echo unlimited; mkdir d; cd d; (kill -SEGV $(exec sh -c 'echo $PPID')) 2>/dev/null
        ls; echo done",
        &["d"],
        Prints("0\ndone\n"),
    ),
    // The limit on inotify instances is the user's, so using it up would fail other tests and the
    // user's programs.
    both(
        "uses up what it may open, and leaves watches",
        r"attempt 'call(inotify_init1, 0) for 1..8; 1 while open $f[$i++], q(<), q(/dev/null); 1 while $i++ < 2000 && call(memfd_create, q(m), 0) >= 0'
        attempt '1 while call(pipe2, qq(\0) x 8, 0) == 0'",
        &[],
        Prints("done\ndone\n"),
    ),
    both(
        "makes what it leaves immutable",
        // FS_IOC_SETFLAGS with FS_IMMUTABLE_FL, and FS_APPEND_FL.
        r"mkdir -p d/e n/m; echo x >d/e/f; echo y >n/m/f; echo z >n/a
        attempt 'for ([q(d/e/f), 16], [q(d/e), 16], [q(n/m/f), 16], [q(n/m), 16], [q(n/a), 32], [q(n), 32]) {
            open F, q(<), $$_[0] or die; ioctl(F, 0x40086602, $f = pack(q(l!), $$_[1] | 0x80000)) }'",
        &["d"],
        DONE,
    ),
    both(
        "leaves a device",
        r"need mknod; mkdir d; mknod d/null c 1 3 2>/dev/null; mknod d/disk b 7 250 2>/dev/null; mknod n c 1 3 2>/dev/null; echo x >d/x; echo done",
        &["d", "n"],
        DONE,
    ),
];
