//! Queues on a real master, with Node objects but no kubelet: the test ends the pods.

use clusterd::object::Value;
use serde_json::json;

use crate::extensions::{Master, eventually};

const QUEUES: &str = "/apis/scheduling.clusterd.io/v1alpha1/queues";
const JOBS: &str = "/apis/batch/v1/namespaces/default/jobs";
const PODS: &str = "/api/v1/namespaces/default/pods";

/// Starts a master with the queues "a" and "b".
async fn start(nodes: usize, cpu: &str, memory: &str) -> Master {
    let mut master = Master::stopped("m", "127.0.0.1");
    master.restart().await;
    master.wait_for_code("/api/v1/namespaces/default/serviceaccounts/default", 200).await;
    master.wait_for_code(QUEUES, 200).await;
    for name in ["a", "b"] {
        let queue = json!({"apiVersion": "scheduling.clusterd.io/v1alpha1", "kind": "Queue",
            "metadata": {"name": name}});
        master.must("POST", QUEUES, queue).await;
    }
    for number in 0..nodes {
        let status = json!({"allocatable": {"cpu": cpu, "memory": memory, "pods": "110"},
            "conditions": [{"type": "Ready", "status": "True"}]});
        let node = json!({"metadata": {"name": format!("n{number}")}, "status": status});
        master.must("POST", "/api/v1/nodes", node).await;
    }
    master
}

async fn submit(master: &Master, name: &str, queue: &str, pods: usize, requests: Value) {
    let container = json!({"name": "c", "image": "i", "resources": {"requests": requests}});
    let pod = json!({"restartPolicy": "Never", "containers": [container],
        "terminationGracePeriodSeconds": 0});
    let job = json!({"metadata": {"name": name, "labels": {"scheduling.clusterd.io/queue": queue}},
        "spec": {"parallelism": pods, "completions": pods, "template": {"spec": pod}}});
    master.must("POST", JOBS, job).await;
}

/// Waits until so many pods of Jobs whose names start with "a" and "b" are unfinished, and all have
/// nodes. Returns their names.
async fn wait_for_pods(master: &Master, expected: [usize; 2]) -> Vec<String> {
    let mut names = Vec::new();
    eventually(&format!("the queues have {expected:?} pods"), async || {
        // Without heartbeats, the nodes would be lost on a slow machine.
        for node in master.get("/api/v1/nodes").await.value["items"].as_array().unwrap() {
            let path =
                format!("/api/v1/nodes/{}/status", node["metadata"]["name"].as_str().unwrap());
            let now = jiff::Timestamp::now().strftime("%FT%TZ").to_string();
            let ready = json!({"type": "Ready", "status": "True", "lastHeartbeatTime": now});
            master.must("PATCH", &path, json!({"status": {"conditions": [ready]}})).await;
        }
        let list = master.get(&format!("{PODS}?fieldSelector=status.phase%3DPending")).await.value;
        let pods = list["items"].as_array().unwrap();
        names =
            pods.iter().map(|pod| pod["metadata"]["name"].as_str().unwrap().to_owned()).collect();
        let count = |queue| names.iter().filter(|name| name.starts_with(queue)).count();
        ['a', 'b'].map(count) == expected
            && pods.iter().all(|pod| pod["spec"]["nodeName"].is_string())
    })
    .await;
    names
}

async fn wait_for_status(master: &Master, queue: &str, expected: Value) {
    eventually(&format!("queue {queue} has the status {expected}"), async || {
        let status = &master.get(&format!("{QUEUES}/{queue}")).await.value["status"];
        expected.as_object().unwrap().iter().all(|(field, value)| status[field] == *value)
    })
    .await;
}

#[tokio::test]
async fn queues_reach_the_shares_of_the_drf_papers_example() {
    let master = start(1, "9", "18Gi").await;
    for number in 0..5 {
        submit(&master, &format!("a{number}"), "a", 1, json!({"cpu": "1", "memory": "4Gi"})).await;
    }
    wait_for_pods(&master, [4, 0]).await;
    for number in 0..5 {
        submit(&master, &format!("b{number}"), "b", 1, json!({"cpu": "3", "memory": "1Gi"})).await;
    }
    wait_for_pods(&master, [3, 2]).await;
    for (queue, resource, admitted) in [("a", "memory", 3), ("b", "cpu", 2)] {
        let expected = json!({"sharePercent": 67, "dominantResource": resource, "reason": "NoRoom",
            "admittedJobs": admitted, "waitingJobs": 5 - admitted});
        wait_for_status(&master, queue, expected).await;
    }
    eventually("the preempted Job's deadline is reset", async || {
        let jobs = master.get(JOBS).await.value;
        let jobs = jobs["items"].as_array().unwrap();
        jobs.iter().filter(|job| job["status"]["startTime"].is_string()).count() == 5
    })
    .await;
}

#[tokio::test]
async fn two_gangs_of_sixty_percent_both_finish_across_a_restart() {
    let mut master = start(5, "2", "8Gi").await;
    for name in ["a", "b"] {
        submit(&master, name, name, 6, json!({"cpu": "1"})).await;
    }
    let first = wait_for_pods(&master, [6, 0]).await;
    wait_for_status(&master, "b", json!({"nextJob": "default/b", "reason": "NoRoom"})).await;
    master.restart().await;
    for (job, expected) in [("a", [6, 0]), ("b", [0, 6])] {
        let pods = wait_for_pods(&master, expected).await;
        assert!(job == "b" || pods == first, "the restart replaced pods");
        for pod in pods {
            let status = json!({"status": {"phase": "Succeeded"}});
            master.must("PATCH", &format!("{PODS}/{pod}/status"), status).await;
        }
        eventually(&format!("Job {job} is complete"), async || {
            master.get(&format!("{JOBS}/{job}")).await.value["status"]["completionTime"].is_string()
        })
        .await;
    }
}
