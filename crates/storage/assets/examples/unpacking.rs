//! Benchmarks directory fetches from a loopback server into a store, against `tar -xf` and `unzip`.
//!
//! `cargo run --release -p bbb-assets --example unpacking [folder] [case] [archive]` works in a new
//! directory under `folder`. The largest case needs 25 GiB free. Cases are 10, 1000, 100000 and
//! large; archives are a.tar, a.tar.gz, a.tar.zst and a.zip. Requires tar, gzip, zstd, zip and
//! unzip.
//!
//! The server and each fetch run in separate processes, so that peak memory is measured per fetch.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, BufWriter, Write as _},
    net::{TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context as _, bail, ensure};
use bbb_assets::{AssetKind, AssetUri, Assets, Fetch, FetchPolicy, Origins, Qualifiers};
use bbb_digest::{Function, InstanceName};
use bbb_disk::{Disk, DiskSettings};
use bbb_lifecycle::TaskGroup;
use bbb_store::{Instances, Stores, TreeCache, Trees};

/// Names, numbers of files, and their sizes in bytes.
const CASES: [(&str, u64, u64); 4] = [
    ("10", 10, 1 << 20),
    ("1000", 1000, 64 << 10),
    ("100000", 100_000, 4 << 10),
    ("large", 1, 4 << 30),
];

/// Each archive's name, the command that creates it from `files`, and the command that unpacks it.
const FORMATS: [(&str, &str, &str); 4] = [
    ("a.tar", "tar -cf a.tar files", "tar -xf ../a.tar"),
    ("a.tar.gz", "tar -cf - files | gzip -1 >a.tar.gz", "tar -xf ../a.tar.gz"),
    ("a.tar.zst", "tar -cf - files | zstd -q -o a.tar.zst", "tar -xf ../a.tar.zst"),
    ("a.zip", "zip -q -r -1 a.zip files", "unzip -q ../a.zip"),
];

/// The size limits of an asset and of the store.
const LIMIT_BYTES: u64 = 16 << 30;
const STORE_BYTES: u64 = 64 << 30;

/// Clock ticks per second in `/proc`.
const TICKS: f64 = 100.0;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match &arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--serve", folder] => serve(Path::new(folder)),
        ["--fetch", folder, kind, url] => fetch(Path::new(folder), kind, url),
        [] => measure(&std::env::temp_dir(), None, None),
        [parent] => measure(Path::new(parent), None, None),
        [parent, case] => measure(Path::new(parent), Some(case), None),
        [parent, case, archive] => measure(Path::new(parent), Some(case), Some(archive)),
        _ => bail!("use: unpacking [folder] [case] [archive]"),
    }
}

/// Runs the selected cases and archives. `None` selects all.
fn measure(parent: &Path, case: Option<&str>, archive: Option<&str>) -> anyhow::Result<()> {
    let folder = tempfile::TempDir::new_in(parent)?;
    let folder = folder.path();
    println!(
        "| files | archive | MiB | unpacked by tar or unzip: s, CPU s | downloaded: s, CPU s | fetched as a directory: s, CPU s, peak MiB |"
    );
    println!("|---|---|---|---|---|---|");
    let is_wanted = |only: Option<&str>, name: &str| only.is_none_or(|only| only == name);
    for (_, files, bytes) in CASES.into_iter().filter(|(name, ..)| is_wanted(case, name)) {
        write_files(&folder.join("files"), files, bytes)?;
        for (name, pack, unpack) in
            FORMATS.into_iter().filter(|(name, ..)| is_wanted(archive, name))
        {
            run(folder, pack)?;
            let size = fs::metadata(folder.join(name))?.len() >> 20;
            fs::create_dir(folder.join("out"))?;
            let by_tool = timed_children(|| run(&folder.join("out"), unpack))?;
            fs::remove_dir_all(folder.join("out"))?;
            let (server, url) = start_server(folder)?;
            let blob = fetch_in_child_process(folder, "blob", &format!("{url}/{name}"))?;
            let directory = fetch_in_child_process(folder, "directory", &format!("{url}/{name}"))?;
            drop(server);
            fs::remove_file(folder.join(name))?;
            println!(
                "| {files} of {} KiB | {name} | {size} | {by_tool} | {} | {directory} |",
                bytes >> 10,
                blob.rsplit_once(',').map_or("", |(without_peak, _)| without_peak)
            );
        }
        fs::remove_dir_all(folder.join("files"))?;
    }
    Ok(())
}

/// Writes distinct files of hex digits, 100 per directory.
fn write_files(folder: &Path, files: u64, bytes: u64) -> anyhow::Result<()> {
    let mut state = 0x9e37_79b9_7f4a_7c15_u64;
    for file in 0..files {
        let parent = folder.join(format!("d{}", file / 100));
        fs::create_dir_all(&parent)?;
        let mut out =
            BufWriter::with_capacity(1 << 20, File::create(parent.join(format!("f{file}")))?);
        for _ in 0..bytes / 32 {
            let mut line = [0; 32];
            for digit in &mut line {
                *digit = b"0123456789abcdef"[(state & 15) as usize];
                state = state.rotate_right(4);
            }
            // xorshift64
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            out.write_all(&line)?;
        }
        out.flush()?;
    }
    Ok(())
}

fn run(folder: &Path, script: &str) -> anyhow::Result<()> {
    let status = Command::new("sh").arg("-c").arg(script).current_dir(folder).status()?;
    ensure!(status.success(), "{script}: {status}");
    Ok(())
}

/// Wall and CPU seconds of children that `work` waits for.
fn timed_children(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<String> {
    let began = Instant::now();
    let before = cpu(CpuOf::Children)?;
    work()?;
    Ok(format!("{:.2}, {:.2}", began.elapsed().as_secs_f64(), cpu(CpuOf::Children)? - before))
}

enum CpuOf {
    Own,
    Children,
}

/// CPU seconds until now (proc_pid_stat(5)).
fn cpu(of: CpuOf) -> anyhow::Result<f64> {
    let stat = fs::read_to_string("/proc/self/stat")?;
    let (_, fields) = stat.rsplit_once(')').context("/proc/self/stat is odd")?;
    // `fields` starts at field 3. utime and stime are fields 14 and 15, cutime and cstime 16 and 17.
    let skipped = match of {
        CpuOf::Own => 11,
        CpuOf::Children => 13,
    };
    let ticks = fields.split_whitespace().skip(skipped).take(2).map(str::parse::<u64>);
    Ok(ticks.sum::<Result<u64, _>>()? as f64 / TICKS)
}

/// This process's peak resident memory in MiB.
fn peak_mib() -> anyhow::Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = peak.and_then(|peak| peak.split_whitespace().next()).context("no VmHWM")?;
    Ok(kib.parse::<u64>()? >> 10)
}

/// A child process that is killed on drop.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts a server for `folder` and returns it with its URL.
fn start_server(folder: &Path) -> anyhow::Result<(Server, String)> {
    let mut command = Command::new(std::env::current_exe()?);
    let child = command.arg("--serve").arg(folder).stdout(Stdio::piped()).spawn()?;
    let mut server = Server(child);
    let mut url = String::new();
    BufReader::new(server.0.stdout.take().context("no output")?).read_line(&mut url)?;
    Ok((server, url.trim().to_owned()))
}

fn serve(folder: &Path) -> anyhow::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    println!("http://{}", listener.local_addr()?);
    for stream in listener.incoming() {
        let stream = stream?;
        let folder = folder.to_owned();
        thread::spawn(move || answer(stream, &folder));
    }
    Ok(())
}

fn answer(mut stream: TcpStream, folder: &Path) -> io::Result<()> {
    let mut lines = BufReader::new(stream.try_clone()?).lines();
    let first = lines.next().transpose()?.unwrap_or_default();
    while lines.next().transpose()?.is_some_and(|line| !line.is_empty()) {}
    let name = first.split(' ').nth(1).and_then(|path| path.rsplit('/').next());
    let mut file = File::open(folder.join(name.unwrap_or_default()))?;
    let length = file.metadata()?.len();
    write!(stream, "HTTP/1.1 200 OK\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n")?;
    io::copy(&mut file, &mut stream).map(drop)
}

/// Runs a fetch in a child process and returns its measurements.
fn fetch_in_child_process(folder: &Path, kind: &str, url: &str) -> anyhow::Result<String> {
    let store = folder.join("store");
    let mut command = Command::new(std::env::current_exe()?);
    let output =
        command.arg("--fetch").arg(&store).args([kind, url]).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "fetching {url}: {}", output.status);
    fs::remove_dir_all(&store)?;
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[tokio::main]
async fn fetch(folder: &Path, kind: &str, url: &str) -> anyhow::Result<()> {
    let tasks = TaskGroup::new("unpacking");
    let disk = Disk::open(DiskSettings::new(folder, STORE_BYTES), &tasks)?;
    let local = Arc::clone(&disk);
    let instances = Arc::new(Instances::new(move |name| {
        let cas = local.cas(name);
        let cache = Arc::new(TreeCache::new(64 << 20));
        let trees = Arc::new(Trees::new(name.clone(), Arc::clone(&cas), cache));
        Stores { cas, action_cache: local.action_cache(name), records: local.records(name), trees }
    }));
    let policy = FetchPolicy::new(vec!["127.0.0.1".parse()?], Vec::new(), Arc::new(|_| false));
    let assets = Assets::new(instances, disk, Origins::from_env(policy), None, LIMIT_BYTES, &tasks);
    let uris = vec![AssetUri::parse("uris", url)?];
    let kind = if kind == "blob" { AssetKind::Blob } else { AssetKind::Directory };
    let request = Fetch {
        instance: InstanceName::default(),
        kind,
        function: Function::Sha256,
        qualifiers: Qualifiers::parse(kind, &uris, [])?,
        uris,
        timeout: Some(Duration::from_secs(3600)),
        oldest: None,
        writer: bbb_store::Provenance::default(),
    };
    let began = Instant::now();
    let before = cpu(CpuOf::Own)?;
    assets.fetch(request, SystemTime::now()).await?;
    let wall = began.elapsed().as_secs_f64();
    let cpu = cpu(CpuOf::Own)? - before;
    println!("{wall:.2}, {cpu:.2}, {}", peak_mib()?);
    Ok(())
}
