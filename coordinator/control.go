// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/internal/base/protocol"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Version returns the coordinator's version and protocol range.
func (c *Coordinator) Version(ctx context.Context, _ *pb.VersionRequest) (*pb.VersionResponse, error) {
	if err := requireOperatorOrClient(ctx); err != nil {
		return nil, toStatus(err)
	}
	return &pb.VersionResponse{
		Version: c.cfg.Version, ProtocolMin: protocol.Version, ProtocolMax: protocol.Version, Cluster: c.cfg.Credentials.Self().Cluster,
	}, nil
}

// AddComfyWorker registers a ComfyUI, after probing it unless the request disables that.
func (c *Coordinator) AddComfyWorker(ctx context.Context, req *pb.AddComfyWorkerRequest) (*pb.AddComfyWorkerResponse, error) {
	return c.comfy.add(ctx, req)
}

// ListComfyWorkers lists the registered workers by name.
func (c *Coordinator) ListComfyWorkers(ctx context.Context, req *pb.ListComfyWorkersRequest) (*pb.ListComfyWorkersResponse, error) {
	return c.comfy.list(ctx, req)
}

// RemoveComfyWorker removes a worker. Its running prompts are queued again.
func (c *Coordinator) RemoveComfyWorker(ctx context.Context, req *pb.RemoveComfyWorkerRequest) (*pb.RemoveComfyWorkerResponse, error) {
	return c.comfy.remove(ctx, req)
}

// CreateToken makes a join token, for 24 h unless the request says otherwise,
// or the token of a client of the HTTPS endpoint, for a year.
func (c *Coordinator) CreateToken(ctx context.Context, req *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	return c.tokens.createToken(ctx, req)
}

// ListNodes lists the registered nodes, sorted by name, and the absent ones.
func (c *Coordinator) ListNodes(ctx context.Context, req *pb.ListNodesRequest) (*pb.ListNodesResponse, error) {
	return c.nodes.listNodes(ctx, req)
}

// MeasureLink has one node measure its link to another.
func (c *Coordinator) MeasureLink(ctx context.Context, req *pb.MeasureLinkRequest) (*pb.PeerLink, error) {
	return c.nodes.measureLink(ctx, req)
}

// Lend has a node leave memory of a device to other programs, or take it back.
func (c *Coordinator) Lend(ctx context.Context, req *pb.LendRequest) (*pb.LendResponse, error) {
	return c.nodes.lend(ctx, req)
}

// Diagnose returns a node's diagnosis of its machine.
func (c *Coordinator) Diagnose(ctx context.Context, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
	return c.nodes.diagnose(ctx, req)
}

// RemoveNode deletes a node's name and records, which revokes its certificate.
// An agent may remove itself.
func (c *Coordinator) RemoveNode(ctx context.Context, req *pb.RemoveNodeRequest) (*pb.RemoveNodeResponse, error) {
	return c.nodes.removeNode(ctx, req)
}

// Cordon cordons, drains or uncordons a node, and returns the deployments that are still on it.
func (c *Coordinator) Cordon(ctx context.Context, req *pb.CordonRequest) (*pb.CordonResponse, error) {
	return c.cordons.cordon(ctx, req)
}

// Plan plans a deployment without changing anything. If the model fits nowhere, the plan gives the
// reason.
func (c *Coordinator) Plan(ctx context.Context, req *pb.PlanRequest) (*pb.PlanResponse, error) {
	return c.proposer.plan(ctx, req)
}

// Deploy stores a new deployment, or the next generation of one. The leader then places it.
func (c *Coordinator) Deploy(ctx context.Context, req *pb.DeployRequest) (*pb.DeployResponse, error) {
	return c.deployer.deploy(ctx, req)
}

// Undeploy removes a deployment; its plan follows and agents free its memory.
func (c *Coordinator) Undeploy(ctx context.Context, req *pb.UndeployRequest) (*pb.UndeployResponse, error) {
	return c.deployer.undeploy(ctx, req)
}

// Events streams the cluster's past events and, on request, new ones.
func (c *Coordinator) Events(req *pb.EventsRequest, stream grpc.ServerStreamingServer[pb.EventsResponse]) error {
	return c.eventLog.streamEvents(req, stream)
}

// ListModels lists the known checkpoints by name, without graph and weights. It includes files of no
// known family only on request, because they cannot be deployed.
func (c *Coordinator) ListModels(ctx context.Context, req *pb.ListModelsRequest) (*pb.ListModelsResponse, error) {
	return c.catalog.listModels(ctx, req)
}

// Fetch has a node copy models from other nodes, one after another, and streams the progress.
func (c *Coordinator) Fetch(req *pb.FetchRequest, stream grpc.ServerStreamingServer[pb.FetchProgress]) error {
	return c.nodeFiles.fetch(req, stream)
}

// Hash has every node that holds a model hash its whole file, and streams the progress.
func (c *Coordinator) Hash(req *pb.HashRequest, stream grpc.ServerStreamingServer[pb.HashProgress]) error {
	return c.nodeFiles.hash(req, stream)
}

// Status returns the status of one deployment, or of all.
func (c *Coordinator) Status(ctx context.Context, req *pb.StatusRequest) (*pb.StatusResponse, error) {
	return c.statuses.status(ctx, req)
}

// ListTokens lists the clients of the HTTPS endpoint and the usable join tokens, without secrets.
func (c *Coordinator) ListTokens(ctx context.Context, req *pb.ListTokensRequest) (*pb.ListTokensResponse, error) {
	return c.tokens.listTokens(ctx, req)
}

// RevokeToken revokes a client's token or a join token at once.
func (c *Coordinator) RevokeToken(ctx context.Context, req *pb.RevokeTokenRequest) (*pb.RevokeTokenResponse, error) {
	return c.tokens.revokeToken(ctx, req)
}

// ResumeToken ends the suspension of a client's token after a restore.
func (c *Coordinator) ResumeToken(ctx context.Context, req *pb.ResumeTokenRequest) (*pb.ResumeTokenResponse, error) {
	return c.tokens.resumeToken(ctx, req)
}
