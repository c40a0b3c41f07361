// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/qualitystore"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Acquire returns the name of a client's deployment that has a model's current weights and takes
// a request. Clients with equal settings share one. It is created, resized or reloaded if need be,
// and may not be ready yet. An error of req.Enter is returned unchanged. All others are gRPC status errors.
func (c *Coordinator) Acquire(ctx context.Context, req AcquireRequest) (string, error) {
	return c.acquirer.acquire(ctx, req)
}

// Replicas returns a deployment's status without asking its agents. Unless demand is nil, it first
// records the independent work of the client of OnBehalf, for which a cache entry may gain replicas.
// The compute times of its stages follow the devices' present speeds. Errors are gRPC's.
func (c *Coordinator) Replicas(ctx context.Context, deployment string, demand *pb.Demand) (*pb.DeploymentStatus, error) {
	return c.statuses.replicas(ctx, deployment, demand)
}

// CopyProgress describes the unfinished background copies of a deployment's model for users, or returns "".
func (c *Coordinator) CopyProgress(deployment string) string {
	st := c.reader.latest()
	if st == nil {
		return ""
	}
	return readiness.BackgroundCopies(st, deployment)
}

// SetClientMachine records which nodes run on the machine of the calling client. No nodes means that its machine has
// no agent. The record affects later plans, and moves no running deployment. Errors are gRPC's.
func (c *Coordinator) SetClientMachine(ctx context.Context, nodes []string) error {
	return c.SetClientDevices(ctx, nodes, nil, nil)
}

// SetClientDevices is SetClientMachine, and also records the GPUs that the client itself uses, as NODE/DEVICE. If
// devices is nil and the nodes are unchanged, the previous GPUs stay recorded. If comfyUI is nil, the previous one does.
func (c *Coordinator) SetClientDevices(ctx context.Context, nodes, devices []string, comfyUI *pb.ClientComfyUI) error {
	return c.machines.set(ctx, nodes, devices, comfyUI)
}

// ComfyConnection returns the connection string with which the coordinator's own ComfyUI workers
// reach the cluster. It reuses the secret of kept while that is valid, with the current addresses.
func (c *Coordinator) ComfyConnection(ctx context.Context, client, kept string) (string, error) {
	return c.tokens.comfyConnection(ctx, client, kept)
}

// Staying returns the deployments that are still on a stopping node, with the reasons.
func (c *Coordinator) Staying(ctx context.Context, node string) ([]*pb.Staying, error) {
	return c.cordons.staying(ctx, node)
}

// History returns the recorded events of the cluster.
func (c *Coordinator) History() *history.Log { return c.eventLog.history }

// QualityReports returns the stored quality reports.
func (c *Coordinator) QualityReports() qualitystore.Reports {
	return &qualitystore.Server{Store: c.cfg.Store}
}

// QualityServer returns the service that stores the quality reports of operators.
func (c *Coordinator) QualityServer() pb.QualityServer {
	return &qualitystore.Server{Store: c.cfg.Store, Authorize: func(ctx context.Context) error { return toStatus(requireOperator(ctx)) }}
}

// FileCacheServer returns the service with which operators list and delete the nodes' cached copies.
func (c *Coordinator) FileCacheServer() pb.FileCacheServer {
	return &fileCacheService{reader: c.reader, agents: c.agents, log: c.cfg.Log}
}

// Files returns the files of a kind of folder in the newest state, sorted by name. The empty kind
// selects all kinds. Its errors are gRPC status errors.
func (c *Coordinator) Files(folder string) ([]File, error) {
	return c.catalog.files(folder)
}

// FindFile has the nodes scan their folders, and returns the file of a kind that a name or id means
// now. Its errors are gRPC status errors.
func (c *Coordinator) FindFile(ctx context.Context, folder, name string) (File, error) {
	return c.catalog.findFile(ctx, folder, name)
}

// FileByID returns the file with an id, without its folder and paths. Its errors are gRPC status errors.
func (c *Coordinator) FileByID(ctx context.Context, id string) (File, error) {
	return c.catalog.fileByID(ctx, id)
}

// FileHeader returns the header of the file with an id, from the cache or from a node that has the
// file. The caller must not modify it. Its errors are gRPC status errors.
func (c *Coordinator) FileHeader(ctx context.Context, id string) (*pb.FileHeaderResponse, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	return c.headers.header(ctx, st, id)
}

// FileTensor returns the bytes of a tensor of the file with an id. The tensor must not be quantised
// or larger than 32 MiB. Its errors are gRPC status errors.
func (c *Coordinator) FileTensor(ctx context.Context, id, name string) ([]byte, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	return c.headers.tensor(ctx, st, id, name)
}

// Has reports whether a deployment with a name exists.
func (c *Coordinator) Has(name string) bool {
	st := c.state.Latest()
	if st == nil {
		return false
	}
	_, ok := st.Specs[name]
	return ok
}

// Levels returns the gauges of the newest state.
func (c *Coordinator) Levels() Levels {
	return c.statuses.levels()
}

// Readiness reports whether a deployment's plan matches its spec and is loaded. The message says
// what is missing. The error is NOT_FOUND for an unknown deployment.
func (c *Coordinator) Readiness(st *store.State, deployment string) (ready bool, message string, err error) {
	return c.statuses.readiness(st, deployment)
}

// Bring sets the client LoRAs of a deployment to exactly those with the given file digests, whose
// records must exist. The operator's LoRAs stay. It returns the spec's new revision. The error is
// ABORTED unless the spec has the given revision. If the model rejects the LoRAs or they do not
// fit, nothing changes.
func (c *Coordinator) Bring(ctx context.Context, deployment string, digests []string, revision int64) (int64, error) {
	return c.loras.set(ctx, deployment, digests, revision)
}

// ForecastLoRAs returns the seconds of a forward if a deployment had exactly these LoRAs of
// clients, or +Inf if it would not fit. It changes nothing.
func (c *Coordinator) ForecastLoRAs(ctx context.Context, deployment string, digests []string) (float64, error) {
	return c.loras.forecast(ctx, deployment, digests)
}

// Announce writes the record of a client's LoRA unless it exists.
func (c *Coordinator) Announce(ctx context.Context, r *pb.ModelRecord) error {
	return c.loras.register(ctx, r)
}

// Forget removes the record of a client's LoRA, unless it has changed since the revision.
func (c *Coordinator) Forget(ctx context.Context, id string, revision int64) error {
	return c.loras.unregister(ctx, id, revision)
}

// PlansByModel returns the newest plans by model id, sorted by deployment. They must not be modified.
func (c *Coordinator) PlansByModel() map[string][]*pb.Plan {
	st := c.reader.latest()
	if st == nil {
		return nil
	}
	plans := map[string][]*pb.Plan{}
	for _, name := range slices.Sorted(maps.Keys(st.Plans)) {
		plan := st.Plans[name].Value
		plans[plan.GetModel()] = append(plans[plan.GetModel()], plan)
	}
	return plans
}

// ModelFiles returns the models of known families in the newest state, sorted by file name, with deployed ones first.
func (c *Coordinator) ModelFiles() []ModelFile {
	return c.catalog.modelFiles()
}

// CheckModel has the nodes scan their folders, and returns which weights a name means now. since
// is the version of an earlier result, or empty. Errors are gRPC's.
func (c *Coordinator) CheckModel(ctx context.Context, name, since string) (ModelCheck, error) {
	return c.catalog.checkModel(ctx, name, since)
}

// RecordSpec returns a copy of a spec with the block table of the graphs, for Plan and Deploy. The spec
// names the part. Errors are gRPC's.
func (c *Coordinator) RecordSpec(ctx context.Context, spec *pb.DeploymentSpec, r Recordings) (*pb.DeploymentSpec, error) {
	return c.acquirer.recordSpec(ctx, spec, r)
}

// RunsRecordedModels reports whether a registered node has a device that computes recorded graphs.
func (c *Coordinator) RunsRecordedModels() bool {
	st := c.reader.latest()
	if st == nil {
		return false
	}
	for _, node := range st.Nodes {
		for _, device := range node.Value.GetDevices() {
			if device.GetRecordingVersion() > 0 {
				return true
			}
		}
	}
	return false
}

// PlanningInputs converts a state for the searches of package reconcile.
func (c *Coordinator) PlanningInputs(st *store.State) reconcile.Snapshot {
	return c.snapshots.snapshot(st)
}

// LastUsed returns the revision at which a cache entry was last used, or 0 for another deployment.
func (c *Coordinator) LastUsed(st *store.State, deployment string) int64 {
	if use := c.cache.Use(st, st.Specs[deployment].Value); use != nil {
		return use.LastUsed
	}
	return 0
}

// Deployment implements endpoint.Plans.
func (c *Coordinator) Deployment(ctx context.Context, name string) (endpoint.Deployment, error) {
	return c.statuses.forEndpoint(ctx, name)
}

// NodeUsage asks a node's agent for its memory accounts and compute time.
func (c *Coordinator) NodeUsage(ctx context.Context, n *pb.NodeRecord) (*pb.NodeUsage, error) {
	res, err := c.agents.Stats(ctx, n.GetAddress(), n.GetId(), &pb.StageStatsRequest{Usage: true})
	return res.GetUsage(), err
}
