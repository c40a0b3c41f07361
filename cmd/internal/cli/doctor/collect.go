// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package doctor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/cmd/internal/cli/cmdutil"
	"github.com/distorch/distorch/cmd/internal/clusterdoctor"
	"github.com/distorch/distorch/cmd/internal/support"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxEvents is the number of latest events in a bundle.
const maxEvents = 5000

// process is a coordinator or an agent, with its log and settings or the reason why they are missing.
type process struct {
	name, version string
	request       *pb.CollectRequest
	answer        *pb.CollectResponse
	err           error
}

// collect gathers a bundle, and returns it with the report of its diagnosis. Without a coordinator it
// covers only this machine.
func (c *reportCommand) collect(selfTest *reportView) (*bundleView, *reportView, error) {
	ctx := c.cmd.Context()
	var d *doctorView
	o, clusterErr := connect(c.env, c.cmd)
	if clusterErr == nil {
		defer o.Disconnect()
		d, clusterErr = diagnoseNodes(c.env, c.cmd, "")
	}
	if clusterErr != nil {
		var err error
		if d, err = diagnoseMachine(c.env, c.cmd); err != nil {
			return nil, nil, err
		}
	}
	v, err := c.newReport(d, nil)
	b := &bundleView{redactor: c.redactor(d), Missing: []missingPart{}}
	if err == nil && selfTest != nil {
		err = b.addReport("self-test", selfTest)
	}
	if err == nil {
		err = b.addReport("doctor", v)
	}
	if err != nil {
		return nil, nil, err
	}
	var processes []process
	if clusterErr != nil {
		b.omit("the cluster's events and the other machines", clusterErr)
	} else {
		processes = b.addCluster(ctx, o)
	}
	b.addProcesses(processes, support.Describe(c.cfg))
	return b, v, context.Cause(ctx)
}

// addCluster adds the cluster's state and events, and returns the answers of its processes.
func (b *bundleView) addCluster(ctx context.Context, o *cmdutil.Client) (all []process) {
	nodes, err := cmdutil.Call(ctx, o, "", o.Control.ListNodes, &pb.ListNodesRequest{})
	b.addMessage("nodes.json", nodes, err)
	deployments, err := cmdutil.Call(ctx, o, "", o.Control.Status, &pb.StatusRequest{})
	b.addMessage("deployments.json", deployments, err)
	coordinators, err := cmdutil.Call(ctx, o, "", o.Coordinators.ListCoordinators, &pb.ListCoordinatorsRequest{})
	b.addMessage("coordinators.json", coordinators, err)
	if err := b.addEvents(ctx, o); err != nil {
		b.omit("events.txt", err)
	}
	for _, n := range nodes.GetAbsent() {
		b.omit("node "+n.GetName(), errors.New("its agent is not running or not connected; run `distorch doctor --bundle` on that machine"))
	}
	for _, n := range nodes.GetNodes() {
		r := n.GetRecord()
		all = append(all, process{name: "node " + r.GetName(), version: r.GetVersion(), request: &pb.CollectRequest{Node: r.GetId()}})
	}
	for _, c := range coordinators.GetCoordinators() {
		r := c.GetRecord()
		all = append(all, process{name: "coordinator " + r.GetName(), version: r.GetVersion(), request: &pb.CollectRequest{Coordinator: r.GetId()}})
	}
	var group sync.WaitGroup
	slots := make(chan struct{}, clusterdoctor.Concurrency)
	for i := range all {
		group.Go(func() {
			slots <- struct{}{}
			defer func() { <-slots }()
			all[i].answer, all[i].err = collectFrom(ctx, o, all[i].request)
		})
	}
	group.Wait()
	return all
}

// collectFrom makes one call of Support. Its error keeps the gRPC status.
func collectFrom(ctx context.Context, o *cmdutil.Client, req *pb.CollectRequest) (*pb.CollectResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, o.Timeout)
	defer cancel()
	return o.Support.Collect(ctx, req, grpc.MaxCallRecvMsgSize(int(maxFileBytes)))
}

// addProcesses adds the logs and settings, each only once: `distorch up` is both a node and a
// coordinator. local is added if no process has sent its log, as when this machine's agent has crashed.
func (b *bundleView) addProcesses(all []process, local *pb.CollectResponse) {
	var added []*pb.CollectResponse
	hasLog := func(r *pb.CollectResponse) bool {
		first, _, _ := strings.Cut(r.GetLog(), "\n")
		return first != "" && slices.ContainsFunc(added, func(a *pb.CollectResponse) bool { return strings.HasPrefix(a.GetLog(), first) })
	}
	add := func(name string, r *pb.CollectResponse) {
		folder := b.folderFor(strings.Replace(name, " ", "-", 1))
		if !hasLog(r) || !slices.ContainsFunc(added, func(a *pb.CollectResponse) bool { return a.GetSettings() == r.GetSettings() }) {
			b.add(folder+"settings.txt", []byte(b.redactor.Text(r.GetSettings())))
		}
		if r.GetLogProblem() != "" {
			b.omit("the log of "+name, errors.New(r.GetLogProblem()))
		} else if !hasLog(r) {
			b.add(folder+"log.txt", []byte(b.redactor.Text(r.GetLog())))
		}
		added = append(added, r)
	}
	for _, p := range all {
		switch status.Code(p.err) {
		case codes.OK:
			add(p.name, p.answer)
		default:
			b.omit(p.name, fmt.Errorf("it does not answer (%s); run `distorch doctor --bundle` on that machine", status.Convert(p.err).Message()))
		}
	}
	if len(added) == 0 || local.GetLog() != "" && !hasLog(local) {
		add("this machine", local)
	}
}

// addMessage adds a coordinator's response as JSON, or records its error.
func (b *bundleView) addMessage(name string, m proto.Message, err error) {
	var data []byte
	if err == nil {
		data, err = protojson.MarshalOptions{UseProtoNames: true}.Marshal(m)
	}
	if err == nil {
		data, err = b.redactor.JSON(data)
	}
	var indented bytes.Buffer
	if err == nil {
		err = json.Indent(&indented, data, "", " ")
	}
	if err != nil {
		b.omit(name, err)
		return
	}
	b.add(name, append(indented.Bytes(), '\n'))
}

// addEvents adds the latest events of all processes, and names the processes that sent none.
func (b *bundleView) addEvents(ctx context.Context, o *cmdutil.Client) error {
	ctx, cancel := context.WithTimeout(ctx, o.Timeout)
	defer cancel()
	stream, err := o.Control.Events(ctx, &pb.EventsRequest{})
	var answer *pb.EventsResponse
	if err == nil {
		answer, err = stream.Recv()
	}
	if err != nil {
		return cmdutil.FromRPC("", err)
	}
	var text bytes.Buffer
	events := answer.GetEvents()
	for _, e := range events[max(0, len(events)-maxEvents):] {
		at := time.Unix(0, e.GetUnixNanos()).UTC().Format("2006-01-02T15:04:05.000Z")
		fmt.Fprintln(&text, b.redactor.Text(fmt.Sprintf("%s %v %s: %s: %s", at, slog.Level(e.GetLevel()), e.GetFrom(), e.GetKind(), e.GetText())))
	}
	b.add("events.txt", text.Bytes())
	for _, silent := range answer.GetSilent() {
		b.omit("events", errors.New(silent))
	}
	return nil
}
