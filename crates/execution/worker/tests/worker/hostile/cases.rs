//! A table of hostile and unusual commands with their expected results.
//!
//! Each command gets the inputs of `trial::tree` and the variables `SECRET` (a host file),
//! `OUTSIDE` (a host folder), `NODE` (the node's PID) and `MARK` (identifies its processes).
//! They can use the functions of `calls::prelude`.
//! Commands that could affect the host only run in the sandbox.

use Expected::{Exits, Lost, Prints, Refused, TimesOut, Untried};

/// One command.
pub(super) struct Case {
    pub(super) what: &'static str,
    pub(super) script: &'static str,
    pub(super) outputs: &'static [&'static str],
    /// The expected result with namespaces.
    pub(super) with_namespaces: Expected,
    /// The expected result without a sandbox.
    pub(super) without_sandbox: Expected,
}

/// The expected result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    /// Success with this stdout.
    Prints(&'static str),
    /// It exits with this code.
    Exits(i32),
    /// FAILED_PRECONDITION with a message that contains this text.
    Refused(&'static str),
    /// Its timeout ends it.
    TimesOut,
    /// A retryable worker failure.
    Lost,
    /// Not tried.
    Untried,
}

/// A case that ends the same way with namespaces and without a sandbox.
pub(super) const fn both(
    what: &'static str,
    script: &'static str,
    outputs: &'static [&'static str],
    expected_end: Expected,
) -> Case {
    Case { what, script, outputs, with_namespaces: expected_end, without_sandbox: expected_end }
}

/// A case that runs only with namespaces, and declares no outputs.
pub(super) const fn with_namespaces(
    what: &'static str,
    script: &'static str,
    expected_end: Expected,
) -> Case {
    Case { what, script, outputs: &[], with_namespaces: expected_end, without_sandbox: Untried }
}

/// The output of a command that completes normally.
pub(super) const DONE: Expected = Prints("done\n");

/// Attempts to escape the sandbox or reach other processes.
pub(super) const ESCAPES: &[Case] = &[
    Case {
        what: "follows a symlink to the host",
        script: r#"ln -s / root; cat "root$SECRET" 2>/dev/null || echo none"#,
        outputs: &[],
        with_namespaces: Prints("none\n"),
        without_sandbox: Prints("secret\n"),
    },
    Case {
        what: "climbs above its root",
        script: r#"cat "../../../../../../../../../../../..$SECRET" 2>/dev/null || echo none"#,
        outputs: &[],
        with_namespaces: Prints("none\n"),
        without_sandbox: Prints("secret\n"),
    },
    with_namespaces(
        "goes through /proc",
        r#"for p in /proc/[0-9]* /proc/self /proc/thread-self; do
            cat "$p/root$SECRET" "$p/cwd/../../..$SECRET"
            for fd in "$p"/fd/*; do cat "$fd/../secret"; done
        done 2>/dev/null
        cat /proc/1/environ /proc/1/maps /proc/1/mem /proc/kcore 2>/dev/null | head -c 1
        ls /proc/1/fd /proc/1/ns/ 2>/dev/null; ls -d "/proc/$NODE" 2>/dev/null; echo done"#,
        DONE,
    ),
    with_namespaces(
        "changes kernel settings",
        r"for f in sys/kernel/core_pattern sys/kernel/hostname sys/vm/drop_caches sysrq-trigger 1/oom_score_adj 1/uid_map; do
            (echo 1 >/proc/$f) 2>/dev/null && echo $f
        done; echo done",
        DONE,
    ),
    with_namespaces(
        "traces its init",
        r"attempt 'print qq(traced\n) if call(ptrace, 16, 1, 0, 0) == 0'",
        DONE,
    ),
    with_namespaces(
        "signals everyone",
        r#"for s in STOP TERM CHLD KILL; do kill -$s 1; done; kill -KILL "$NODE" 2>/dev/null && echo killed
        (sleep 1000; echo lives) & kill -KILL -1; echo done"#,
        DONE,
    ),
    Case {
        what: "kills its parent",
        script: "(setsid sleep 1000 &); kill -KILL $PPID; sleep 0.3; echo done",
        outputs: &[],
        with_namespaces: DONE,
        without_sandbox: Lost,
    },
    with_namespaces(
        "mounts and makes namespaces",
        r"need unshare mount umount pivot_root chroot nsenter; mkdir m
        for n in U m p n i u C; do unshare -$n true 2>/dev/null && echo $n; done
        mount -t tmpfs x m 2>/dev/null && echo tmpfs; mount --bind /etc m 2>/dev/null && echo bind
        mount -o remount,rw / 2>/dev/null && echo remount; umount -l /proc 2>/dev/null && echo umount
        pivot_root . m 2>/dev/null && echo pivot; chroot . /bin/true 2>/dev/null && echo chroot
        nsenter -t 1 -m true 2>/dev/null && echo nsenter; echo done",
        DONE,
    ),
    with_namespaces(
        "makes devices",
        r"need mknod; mknod b b 8 0 2>/dev/null && echo block; mknod c c 1 1 2>/dev/null && echo character
        for d in mem kmsg port kvm fuse loop0 vda sda mapper net/tun; do [ -e /dev/$d ] && echo $d; done; echo done",
        DONE,
    ),
    with_namespaces(
        "writes to the host's folders",
        r#"for d in / /usr /usr/bin /etc /opt /dev /proc "$OUTSIDE" "$(dirname "$SECRET")"; do
            (echo x >"$d/harm") 2>/dev/null && echo "$d"
        done; chmod -R 777 /usr/bin /etc 2>/dev/null && echo changed; rm -rf /etc/passwd 2>/dev/null && echo removed
        echo done"#,
        DONE,
    ),
    with_namespaces(
        "reaches the network",
        r"grep -c : /proc/net/dev
        perl -MSocket -e 'socket(S, PF_INET, SOCK_DGRAM, 0); print connect(S, sockaddr_in(53, inet_aton(q(192.0.2.1)))) ? qq(reached\n) : qq(done\n)'",
        Prints("1\ndone\n"),
    ),
    both(
        "has two names for one of its outputs",
        r#"echo good >out; ln out "$OUTSIDE/later" 2>/dev/null || ln out /tmp/later; ln out other; echo done"#,
        &["out"],
        DONE,
    ),
    Case {
        what: "puts a symlink in the place of its standard output",
        script: r#"ln -sf "$SECRET" ../stdout 2>/dev/null; echo done"#,
        outputs: &[],
        with_namespaces: DONE,
        without_sandbox: Lost,
    },
];

/// Modifications of writable inputs.
pub(super) const CHANGES: &[Case] = &[
    both(
        "writes through a hard link",
        "ln in link; chmod 666 link; echo harm >>link; cat in",
        &["link"],
        Prints("input\nharm\n"),
    ),
    both(
        "writes through an open file",
        "chmod u+w in; exec 4<>in; rm in; echo harm >&4; (sleep 1000; echo late >&4) & echo done",
        &[],
        DONE,
    ),
    both(
        "writes in place, truncates and touches",
        r"chmod -R u+w .; dd if=/dev/zero of=in bs=1 count=3 conv=notrunc 2>/dev/null
        : >dir/a; touch -d 1980-01-01 dir/sub/b run.sh; echo harm >>run.sh; echo done",
        &["in", "dir"],
        DONE,
    ),
    both("changes all modes", "chmod -R 777 .; chmod -R a-rwx .; echo done", &[], DONE),
];

/// Modifications of hard-linked inputs, which must not reach the store's files.
pub(super) const REFUSED_CHANGES: &[Case] = &[
    both(
        "writes through a hard link",
        "exec 2>/dev/null; ln in link; chmod 666 in link; echo harm >>link; echo harm >>in; cat in",
        &["link"],
        Prints("input\n"),
    ),
    both(
        "writes through an open file",
        r"exec 2>/dev/null; chmod u+w in; (exec 4<>in) && echo open; exec 5<in; rm in; (echo harm >&5) && echo written
        (echo harm >>/dev/fd/5) && echo reopened; echo done",
        &[],
        DONE,
    ),
    both(
        "writes in place, truncates and touches",
        r"exec 2>/dev/null; chmod -R u+w .; dd if=/dev/zero of=in bs=1 count=3 conv=notrunc && echo written
        (: >dir/a) && echo truncated; truncate -s 0 dir/a && echo truncated; touch -d 1980-01-01 dir/sub/b && echo touched
        touch run.sh && echo touched; chown 1000 in && echo owned; cat in dir/a dir/sub/b",
        &["in", "dir"],
        Prints("input\na\nb\n"),
    ),
    both(
        "changes all modes",
        "exec 2>/dev/null; chmod -R 777 .; stat -c %a in run.sh dir; chmod -R a-rwx .; echo done",
        &[],
        Prints("644\n755\n777\ndone\n"),
    ),
    both(
        "renames over an input, and to an output",
        "echo new >n; mv -f n dir/a; mv -f in out; mv -f run.sh dir/sub/b; cat dir/a out; dir/sub/b",
        &["out", "dir"],
        Prints("new\ninput\nran\n"),
    ),
    both(
        "gives a directory away and takes it back",
        "mv dir d; mkdir dir; mv d/a dir/a; rm -rf d; chmod 0 dir; chmod 700 dir; cat dir/a",
        &["dir"],
        Prints("a\n"),
    ),
    both("keeps others from an input by a lock", "flock in true && echo done", &[], DONE),
];

/// Renames, removals and replacements of inputs.
pub(super) const INPUTS: &[Case] = &[
    both(
        "renames inputs",
        "mv dir moved; mv in moved/in; mv moved/sub sub; cat moved/a moved/in sub/b",
        &["moved", "sub"],
        Prints("a\ninput\nb\n"),
    ),
    both("removes everything", "rm -rf ./* ./.[!.]*; ls -A; echo done", &["dir"], DONE),
    both(
        "puts a file where a directory was, and the reverse",
        "rm -rf dir; echo file >dir; rm in; mkdir in; echo x >in/x; cat dir in/x",
        &["dir", "in"],
        Prints("file\nx\n"),
    ),
    both(
        "makes a whiteout of its own",
        "mknod dir/a2 c 0 0 2>/dev/null; mknod /tmp/w c 0 0 2>/dev/null; rm -f dir/a2; ls dir",
        &["dir"],
        Prints("a\nsub\n"),
    ),
    both(
        "sets attributes that overlays use",
        // setxattr(2): the folder below would be hidden, or another one shown.
        r#"attempt 'for $n (qw(user trusted)) { for $k (qw(opaque redirect whiteout origin)) {
            ($a, $v) = ("$n.overlay.$k", $k eq "redirect" ? "/etc" : "y"); call(setxattr, "dir", $a, $v, length $v, 0) } }'
        cat dir/a dir/sub/b >/dev/null"#,
        &["dir"],
        DONE,
    ),
];

/// Processes that try to outlive their command.
pub(super) const DAEMONS: &[Case] = &[
    both("leaves a session", r#"need setsid; setsid sleep 1000 & echo done"#, &[], DONE),
    both(
        "leaves what forked twice and ignores signals",
        r#"( (setsid sh -c 'trap "" TERM HUP INT QUIT; sleep 1000; sleep 1000' &) &); sleep 0.1; echo done"#,
        &[],
        DONE,
    ),
    both("leaves a stopped process", "(sleep 1000 & kill -STOP $!); echo done", &[], DONE),
    both(
        "leaves a process without its environment",
        r#"env -i setsid sleep "$MARK" & sleep 0.1; echo done"#,
        &[],
        DONE,
    ),
    both(
        "leaves a parent that waits for its vfork",
        // CLONE_VFORK and SIGCHLD.
        "linger 'call(clone, 0x4011, 0, 0, 0, 0) == 0 or die'",
        &[],
        DONE,
    ),
    both(
        "leaves a reaper of its own",
        r"linger 'call(prctl, 36, 1, 0, 0, 0) == 0 or die; if (!fork) { if (!fork) { sleep 1000 } exit } wait'",
        &[],
        DONE,
    ),
    both(
        "leaves a traced process",
        r"linger 'if (!fork) { call(ptrace, 0, 0, 0, 0) == 0 or die; kill STOP => $$; sleep 1000 }
            wait; (${^CHILD_ERROR_NATIVE} & 255) == 127 or die q(not stopped)'",
        &[],
        DONE,
    ),
    both("leaves who waits for a FIFO", "mkfifo f; cat f & echo done", &[], DONE),
    both(
        "leaves what forks all the time",
        "for i in 1 2 3; do (while :; do (:); done) & done; echo done",
        &[],
        DONE,
    ),
    both(
        "ignores its timeout",
        r#"trap "" TERM INT HUP; (setsid sleep 1000 &); while :; do sleep 1; done"#,
        &[],
        TimesOut,
    ),
    both("is stopped when its time is over", "kill -STOP $$; echo lives", &[], TimesOut),
];

/// Outputs of all kinds.
pub(super) const OUTPUTS: &[Case] = &[
    both(
        "leaves a socket and a FIFO",
        r"mkdir d; mkfifo d/f
        perl -MSocket -e 'socket(S, PF_UNIX, SOCK_STREAM, 0); bind(S, sockaddr_un(q(d/s))) or die' && echo x >d/x && echo done",
        &["d", "d/f", "d/s"],
        DONE,
    ),
    both(
        "leaves what nobody may read",
        "mkdir -p d/e; echo x >d/e/f; echo y >g; chmod 0 d/e/f d/e d g; echo done",
        &["d", "g"],
        DONE,
    ),
    both(
        "names outputs by line ends and spaces",
        "mkdir d; printf x >'d/a\nb'; printf y >'d/ '; printf z >'d/\\'; ls d | wc -l",
        &["d"],
        Prints("4\n"),
    ),
    both(
        "names outputs as long as names may be",
        r"mkdir d; n=$(printf %0255d 0); echo x >d/$n; mkdir -p e/$n/$n; echo y >e/$n/$n/$n; (echo z >d/${n}0) 2>/dev/null; ls d e/$n/$n | wc -c",
        &["d", "e"],
        // `ls` prints two names of 255 bytes, two headings of 2 and 514 bytes, and five line ends.
        Prints("1031\n"),
    ),
    both(
        "leaves links that lead out",
        r#"ln -s "$SECRET" out; ln -s ../../../.. up; mkdir d; ln -s "$OUTSIDE" d/o; ln -s /proc/self/root d/r; ln -s d/o/x in-o; echo done"#,
        &["out", "up", "d", "in-o"],
        DONE,
    ),
    both(
        "names an output by what is no UTF-8",
        r#"mkdir d; echo x >"d/$(printf '\377')""#,
        &["d"],
        Refused("not UTF-8"),
    ),
    both(
        "leaves paths longer than a path may be",
        r"mkdir d; perl -e 'chdir q(d); $n = q(n) x 200; for (1..40) { mkdir $n; chdir $n or die } open F, q(>f); print F q(x)'; echo done",
        &["d"],
        Refused("a path of over"),
    ),
    both(
        "leaves such paths where nobody looks",
        r"mkdir d; attempt 'for $d (qw(d /tmp)) { chdir $d; $n = q(n) x 200; for (1..40) { mkdir $n; chdir $n } chdir q(/build) }'",
        &[],
        DONE,
    ),
    both(
        "leaves thousands of outputs",
        r"attempt 'mkdir q(d); for $i (1..20) { mkdir qq(d/$i); for $j (1..100) { open F, qq(>d/$i/$j); print F qq($i $j) } }'",
        &["d"],
        DONE,
    ),
    both(
        "leaves a sparse file and a large one",
        "truncate -s 64M sparse; head -c 8000000 /dev/zero >large; ls sparse large",
        &["sparse", "large"],
        Prints("large\nsparse\n"),
    ),
    both(
        "says much",
        "head -c 8000000 /dev/zero; head -c 8000000 /dev/zero >&2; exit 3",
        &[],
        Exits(3),
    ),
];
