//! Who may use Docker. The suite `docker` has a real daemon.

use tonic::Code;

use super::{super::ADMIN, PolicyFile, Worker, asking_for};

#[tokio::test]
async fn docker_needs_a_right_unless_the_worker_only_declares_it() {
    bbb_testing::needs!(Root, Sandbox);
    let policy = PolicyFile::new(
        "rule = [{ token = 'w', rights = 'work' }, { token = 'dev', rights = 'execute' }]",
    );
    let mut node = policy.node_without_slots().await;
    let [work, dev] = ["w", "dev"].map(|name| node.new_token(name));
    let address = node.address().to_owned();
    let mut status_of = async |token| {
        let action = asking_for("init-dockerd", "true");
        node.acting_as(token).respond_to("false", action).await.status.unwrap()
    };
    let worker = Worker::start(&address, &work, &["--sandbox_containers"]).await;
    assert_eq!(status_of(&dev).await.code, Code::PermissionDenied as i32);
    assert!(status_of(ADMIN).await.message.contains("needs a container-image that has dockerd"));
    drop(worker);
    let _declaring = Worker::start(&address, &work, &["--platform=init-dockerd=true"]).await;
    assert_eq!(status_of(&dev).await.code, Code::Ok as i32);
}
