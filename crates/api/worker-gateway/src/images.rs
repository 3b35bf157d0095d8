//! Resolves and pulls container images on behalf of an external worker. Only this node calls the
//! registry, so the worker never sees the registry credentials of the operator, or those that a
//! client sent in a header.

use bbb_reapi::{Action, Command, Properties};
use bbb_registry::{ImageRequest, PullError};
use bbb_scheduler::Task;
use bbb_store::{CasExt as _, MAX_MESSAGE_BYTES};
use bbb_sync::with_causes;
use bbb_work_wire::proto::{ImageQuestion, answer::Answer};
use tokio::sync::watch;

use crate::Gateway;

impl Gateway {
    /// Resolves the image that the worker asks for. With `needs_layers`, also pulls its layers into
    /// the CAS.
    pub(crate) async fn image(&self, task: &Task, question: ImageQuestion) -> Answer {
        let answer = async {
            let pull = self.authorized_request(task, &question).await?;
            let image = self.images.resolve(&pull).await?;
            if question.needs_layers {
                self.images.fetch_layers(&pull, &image, &watch::Sender::default()).await?;
            }
            let mut image = bbb_node_rpc::write_image(&image);
            if !task.submission.key.restrictions.may_run_containers {
                // Only Docker needs the manifests and the configuration, so other actions are
                // spared their size.
                image.documents.clear();
            }
            Ok(image)
        };
        match answer.await {
            Ok(image) => Answer::Image(image),
            Err(PullError::Invalid(why)) => Answer::Invalid(why),
            Err(PullError::Absent(why)) => Answer::Absent(why),
            Err(PullError::Refused(why) | PullError::Unreachable(why)) => Answer::Refused(why),
            Err(error @ PullError::Storage(_)) => Answer::Failed(with_causes(&error)),
        }
    }

    /// Builds the request for the registry, with the action's credentials. Refuses any image but
    /// the action's and the default, because the operator's credentials may give access to others.
    /// An action with Docker may pull whatever its client could name as an action's image.
    async fn authorized_request(
        &self,
        task: &Task,
        question: &ImageQuestion,
    ) -> Result<ImageRequest, PullError> {
        let ImageQuestion { reference, architecture, .. } = question.clone();
        let properties = self.properties(task).await?;
        let credentials = match properties.options().ok().and_then(|options| options.image) {
            Some(own) if own == reference => {
                bbb_images::registry_credentials(&task.submission, &properties)
            }
            None if self.default_image.as_ref() == Some(&reference) => None,
            _ if task.submission.key.restrictions.may_run_containers => {
                bbb_images::registry_credentials_for(&reference, &task.submission, &properties)
            }
            _ => {
                return Err(PullError::Refused(
                    "an external worker gets only the action's image, or the --default_image of the nodes".into(),
                ));
            }
        };
        Ok(ImageRequest {
            instance: task.submission.key.instance.clone(),
            reference,
            architecture,
            credentials,
        })
    }

    /// Reads the platform properties of the task's action.
    async fn properties(&self, task: &Task) -> Result<Properties, PullError> {
        let key = &task.submission.key;
        let cas = self.coordinator.instances.get(&key.instance).cas;
        let message = async |digest| match task.submission.blobs.get(digest) {
            Some(bytes) => Ok(bytes),
            None => cas.get_bytes(digest, MAX_MESSAGE_BYTES).await.map_err(PullError::Storage),
        };
        let invalid = |error: bbb_reapi::Invalid| PullError::Invalid(error.to_string());
        let action =
            Action::decode(key.action.function(), &message(key.action).await?).map_err(invalid)?;
        let command = Command::decode(&message(action.command).await?).map_err(invalid)?;
        Ok(action.properties(&command).clone())
    }
}
