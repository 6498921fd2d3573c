// The types of API objects. Objects from the server always have a kind, a name and a UID.
import type * as apps from "kubernetes-types/apps/v1";
import type * as autoscaling from "kubernetes-types/autoscaling/v2";
import type * as batch from "kubernetes-types/batch/v1";
import type * as core from "kubernetes-types/core/v1";
import type { ObjectMeta } from "kubernetes-types/meta/v1";
import type * as networking from "kubernetes-types/networking/v1";
import type * as storage from "kubernetes-types/storage/v1";

export type { Container, ContainerStatus, PodSpec } from "kubernetes-types/core/v1";
export type { PodTemplateSpec } from "kubernetes-types/core/v1";
export type { LabelSelector, OwnerReference } from "kubernetes-types/meta/v1";

export interface KubeObject {
  apiVersion: string;
  kind: string;
  metadata: ObjectMeta & { name: string; uid: string };
}

type Stored<T> = Omit<T, keyof KubeObject> & KubeObject;

export type Pod = Stored<core.Pod>;
export type Node = Stored<core.Node>;
export type Namespace = Stored<core.Namespace>;
export type Event = Stored<core.Event>;
export type Service = Stored<core.Service>;
export type ConfigMap = Stored<core.ConfigMap>;
export type PersistentVolumeClaim = Stored<core.PersistentVolumeClaim>;
export type PersistentVolume = Stored<core.PersistentVolume>;
export type StorageClass = Stored<storage.StorageClass>;
export type Ingress = Stored<networking.Ingress>;
export type Deployment = Stored<apps.Deployment>;
export type ReplicaSet = Stored<apps.ReplicaSet>;
export type StatefulSet = Stored<apps.StatefulSet>;
export type DaemonSet = Stored<apps.DaemonSet>;
export type Job = Stored<batch.Job>;
export type CronJob = Stored<batch.CronJob>;
export type HorizontalPodAutoscaler = Stored<autoscaling.HorizontalPodAutoscaler>;

export interface ControllerRevision extends KubeObject {
  revision: number;
  data?: { spec?: { template?: core.PodTemplateSpec } };
}

export interface VolumeBackup extends KubeObject {
  spec: {
    id: string;
    claim: string;
    volume: string;
    type: "Scheduled" | "Manual" | "Deleted" | "Replaced" | "Moved" | "Standby" | "SetAside";
    checkpoint?: boolean;
    time: string;
    node: string;
    bytes?: number;
    expires?: string;
    companions?: string[];
  };
}

export interface VolumeOperation extends KubeObject {
  spec: {
    type: "Backup" | "Restore" | "Undelete" | "Move" | "Failover";
    claim: string;
    claimUid?: string;
    backup?: string;
    to?: string;
    allClaims?: boolean;
  };
  status?: {
    phase?: "Pending" | "Running" | "Succeeded" | "Failed";
    message?: string;
    doneBytes?: number;
    totalBytes?: number;
    claims?: string[];
  };
}

export interface Condition {
  type: string;
  status: string;
  reason?: string;
  message?: string;
  lastTransitionTime?: string;
}

export function isRecord(value: unknown): value is Record<string, unknown> {
  return typeof value === "object" && value !== null && !Array.isArray(value);
}

/** Returns the value at `path` in an object of unknown shape. */
export function fieldAt(object: unknown, ...path: string[]): unknown {
  return path.reduce((value, key) => (isRecord(value) ? value[key] : undefined), object);
}
