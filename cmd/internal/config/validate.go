// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/internal/base/edits"
	"github.com/distorch/distorch/internal/kernels"
)

// Donation returns how much of memory may hold offloaded blocks of other nodes.
func (a *Agent) Donation(memory Bytes) (Bytes, error) {
	switch a.Donate {
	case "":
		return memory, nil
	case "none":
		return 0, nil
	}
	b, err := ParseBytes(a.Donate)
	if err != nil {
		return 0, fmt.Errorf("%w, or none", err)
	}
	return b, nil
}

// PinningBudget returns the RAM that may be pinned. set is false if the system's default applies.
func (t *Torch) PinningBudget() (budget Bytes, set bool, err error) {
	if t.PinnedMemory == "" || t.PinnedMemory == "none" {
		return 0, t.PinnedMemory != "", nil
	}
	if budget, err = ParseBytes(t.PinnedMemory); err != nil {
		return 0, false, fmt.Errorf("%w, or none", err)
	}
	return budget, true, nil
}

func (co *Coordinator) check(check func(key string, err error)) {
	check("coordinator.listen", listenAddress(co.Listen))
	for _, a := range co.Advertise {
		check("coordinator.advertise", dialAddress(a))
	}
	check("coordinator.lease_ttl", between(co.LeaseTTL, 5*time.Second, 5*time.Minute))
	check("coordinator.idle_model_timeout", between(co.IdleModelTimeout, 0, 30*24*time.Hour))
	for _, e := range co.Etcd.Endpoints {
		check("coordinator.etcd.endpoints", endpoint(e))
	}
	check("coordinator.etcd.client_listen", listenAddress(co.Etcd.ClientListen))
	check("coordinator.etcd.peer_listen", listenAddress(co.Etcd.PeerListen))
	for _, a := range co.Etcd.Advertise {
		check("coordinator.etcd.advertise", dialAddress(a))
	}
	if q := co.Etcd.Quota; q < 16<<20 || q > 8<<30 {
		check("coordinator.etcd.quota", fmt.Errorf("%s: want 16MiB to 8GiB", q))
	}
	check("coordinator.etcd.cert_file", together(co.Etcd.CertFile, co.Etcd.KeyFile, "coordinator.etcd.key_file"))
}

// optionalPort accepts a port or 0.
func optionalPort(port int) error {
	if port < 0 || port > 65535 {
		return fmt.Errorf("%d: want a port such as 8188, or 0", port)
	}
	return nil
}

// workerAddress accepts nothing, a port, or IP:PORT.
func workerAddress(text string) error {
	full := text
	if !strings.Contains(text, ":") {
		full = "0.0.0.0:" + text
	}
	if at, err := netip.ParseAddrPort(full); text != "" && (err != nil || at.Port() == 0) {
		return fmt.Errorf("%q: want ComfyUI's port, such as 8188, or IP:PORT", text)
	}
	return nil
}

// Validate reports every value that cannot be used, each with its key.
func (c *Config) Validate() error {
	var errs []error
	check := func(key string, err error) {
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", key, c.explainMissingUnit(key, err)))
		}
	}
	check("data_dir", notEmpty(c.DataDir))
	check("address", machineAddress(c.Address))
	check("log.level", oneOf(c.Log.Level, "debug", "info", "warn", "error"))
	check("log.format", oneOf(c.Log.Format, "text", "json"))

	c.Coordinator.check(check)
	c.Kubernetes.check(check)
	c.Comfy.check(check)
	c.Page.check(check)
	a := &c.Agent
	check("agent.name", nodeName(a.Name))
	check("agent.comfy_worker", workerAddress(a.ComfyWorker))
	a.DirectJobs.check(check)
	check("agent.listen", listenAddress(a.Listen))
	if a.Advertise != "" {
		check("agent.advertise", dialAddress(a.Advertise))
	}
	check("agent.memory", checkUnit(a.Memory))
	check("agent.reserve", checkUnit(a.Reserve))
	if a.Memory > 0 && a.Reserve >= a.Memory {
		check("agent.reserve", fmt.Errorf("%s leaves nothing of agent.memory %s", a.Reserve, a.Memory))
	}
	if give, err := a.Donation(a.Memory); err != nil {
		check("agent.donate", err)
	} else if err := checkUnit(give); err != nil && a.Donate != "" {
		check("agent.donate", err)
	} else if a.Memory > 0 && give > a.Memory {
		check("agent.donate", fmt.Errorf("%s is more than agent.memory %s", give, a.Memory))
	}
	if a.Threads < 0 || a.Threads > 4096 {
		check("agent.threads", fmt.Errorf("%d: want 1 to 4096, or 0 to choose by the host", a.Threads))
	}
	check("agent.cpu_isa", oneOf(a.CPUISA, "", "auto", "avx512bf16", "avx512", "avx2", "generic"))
	check("agent.engine", oneOf(a.Engine, "auto", "native", "torch"))
	check("agent.torch.attention", oneOf(a.Torch.Attention, "", "auto", "flash", "efficient", "cudnn", "math"))
	check("agent.torch.workers", oneOf(a.Torch.Workers, "", "auto", "single", "per-gpu"))
	if _, _, err := a.Torch.PinningBudget(); err != nil {
		check("agent.torch.pinned_memory", err)
	}
	_, _, invalidKernels := a.Torch.KernelLists()
	check("agent.torch", invalidKernels)
	check("agent.devices", a.devices())
	_, err := a.LabelMap()
	check("agent.labels", err)
	if c.Uploads.Storage <= 0 {
		check("uploads.storage", fmt.Errorf("%s: want more than 0", c.Uploads.Storage))
	}
	for _, dir := range c.Models.Dirs {
		check("models.dirs", notEmpty(dir))
	}

	t := &c.Transport
	check("transport.handshake_timeout", between(t.HandshakeTimeout, 100*time.Millisecond, 5*time.Minute))
	check("transport.redial_for", between(t.RedialFor, 0, time.Minute))
	// Agents send a heartbeat every 250 ms.
	check("transport.silence_limit", between(t.SilenceLimit, 500*time.Millisecond, time.Minute))
	check("client.coordinator", dialAddress(c.Client.Coordinator))
	if c.Health.Listen != "" {
		check("health.listen", listenAddress(c.Health.Listen))
	}
	check("client.timeout", between(c.Client.Timeout, time.Millisecond, time.Hour))
	check("agent.auto_pause_comfy_port", optionalPort(c.Agent.AutoPauseComfyPort))
	check("stop_within", between(c.StopWithin, 0, 24*time.Hour))
	return errors.Join(errs...)
}

// Networks returns the networks that may use the API in addition to loopback.
func (c *Comfy) Networks() (out []netip.Prefix, err error) {
	for _, a := range c.Allow {
		p, err := netip.ParsePrefix(a)
		if err != nil {
			ip, iperr := netip.ParseAddr(a)
			if iperr != nil {
				return nil, fmt.Errorf("%q: want a network such as 192.168.1.0/24, or an address", a)
			}
			p = netip.PrefixFrom(ip, ip.BitLen())
		}
		out = append(out, p.Masked())
	}
	return out, nil
}

func (c *Comfy) check(check func(key string, err error)) {
	_, err := c.Networks()
	check("comfy.allow", err)
	_, err = kernels.ParsePrecision(c.Precision)
	check("comfy.precision", err)
	c.checkOrder(check)
	for _, o := range c.Origins {
		if u, err := url.Parse(o); o != "*" && (err != nil || u.Host == "" || u.Scheme != "http" && u.Scheme != "https" || u.Path != "") {
			check("comfy.origins", fmt.Errorf("%q: want https://host:port, or *", o))
		}
	}
	c.Scale.check(check)
	c.S3.check(check)
	if c.Scale.StatefulSet != "" && c.Listen == "" {
		check("comfy.scale.statefulset", errors.New("workers are scaled by the queue of ComfyUI's API; name its address in comfy.listen"))
	}
	if c.MaxUploadSize < 1_000_000 {
		check("comfy.max_upload_size", fmt.Errorf("%s: want 1MB or more, with a unit, such as 500MB", c.MaxUploadSize))
	}
	if c.Storage < 100_000_000 {
		check("comfy.storage", fmt.Errorf("%s: want 100MB or more", c.Storage))
	}
	if c.Evict != "downloaded" && c.Evict != "any" {
		check("comfy.evict", fmt.Errorf("%q: want downloaded or any", c.Evict))
	}
	if c.Listen == "" {
		return
	}
	err = listenAddress(c.Listen)
	check("comfy.listen", err)
	host, _, _ := net.SplitHostPort(c.Listen) //nolint:errcheck // told above
	if ip, parsed := netip.ParseAddr(host); err == nil && host != "localhost" && (parsed != nil || !ip.IsLoopback()) && len(c.Allow) == 0 {
		check("comfy.listen", fmt.Errorf("%q: other machines can reach this address, and the ComfyUI API has no authentication; list the trusted networks in comfy.allow, or listen on 127.0.0.1", c.Listen))
	}
}

func (s *Scale) check(check func(key string, err error)) {
	if s.Max < 1 || s.Max > 1000 {
		check("comfy.scale.max", fmt.Errorf("%d: want 1 to 1000", s.Max))
	}
	if s.Min < 0 || s.Min > s.Max {
		check("comfy.scale.min", fmt.Errorf("%d: want 0 to comfy.scale.max, which is %d", s.Min, s.Max))
	}
	if s.Prompts < 1 {
		check("comfy.scale.prompts", fmt.Errorf("%d: want 1 or more", s.Prompts))
	}
	check("comfy.scale.idle", between(s.Idle, time.Second, 30*24*time.Hour))
}

// LabelMap is the agent's labels by key.
func (a *Agent) LabelMap() (map[string]string, error) {
	labels := make(map[string]string, len(a.Labels))
	for _, l := range a.Labels {
		key, value, ok := strings.Cut(l, "=")
		if !ok || key == "" {
			return nil, fmt.Errorf("%q: want key=value", l)
		}
		if _, ok := labels[key]; ok {
			return nil, fmt.Errorf("%q is given twice", key)
		}
		labels[key] = value
	}
	return labels, nil
}

// errAddUnit marks an error that already asks for a unit.
var errAddUnit = errors.New("add a unit")

// checkUnit rejects a tiny amount, which was probably meant as gigabytes.
func checkUnit(b Bytes) error {
	if b > 0 && b < 10_000 {
		return fmt.Errorf("%d bytes is too little; %w, such as %dGB", uint64(b), errAddUnit, uint64(b))
	}
	return nil
}

func notEmpty(s string) error {
	if strings.TrimSpace(s) == "" {
		return errors.New("must not be empty")
	}
	return nil
}

func oneOf(s string, allowed ...string) error {
	if slices.Contains(allowed, s) {
		return nil
	}
	allowed = slices.DeleteFunc(allowed, func(a string) bool { return a == "" })
	hint := ""
	if near := edits.Nearest(s, allowed); near != "" {
		hint = fmt.Sprintf(", did you mean %q?", near)
	}
	return fmt.Errorf("%q: want one of %s%s", s, strings.Join(allowed, ", "), hint)
}

func between(d, low, high time.Duration) error {
	if d < low || d > high {
		return fmt.Errorf("%s: want %s to %s", d, low, high)
	}
	return nil
}

func together(a, b, other string) error {
	if (a == "") != (b == "") {
		return fmt.Errorf("must be set together with %s; give both or neither", other)
	}
	return nil
}

// listenAddress allows an empty host (every interface) and port 0 (a free one).
func listenAddress(s string) error {
	host, port, err := net.SplitHostPort(s)
	if err != nil {
		example := "7800"
		if _, err := strconv.ParseUint(s, 10, 16); err == nil {
			example = s
		}
		return fmt.Errorf("%q: want host:port, such as 127.0.0.1:%s", s, example)
	}
	if host != "" && host != "localhost" {
		if _, err := netip.ParseAddr(host); err != nil {
			return fmt.Errorf("%q: want an IP address of this host before the port", s)
		}
	}
	return portNumber(s, port, 0)
}

// machineAddress accepts an IP address, a host name or a network interface, without a port.
func machineAddress(s string) error {
	if host, port, err := net.SplitHostPort(s); err == nil && host != "" && strings.Trim(port, "0123456789") == "" {
		return fmt.Errorf("%q: want %s without a port; set ports with --listen and the other listen flags", s, host)
	}
	if strings.ContainsAny(s, " ,/\t") {
		return fmt.Errorf("%q: want one address, name or network interface of this machine, such as 192.168.1.10", s)
	}
	return nil
}

func dialAddress(s string) error {
	host, port, err := net.SplitHostPort(s)
	if err != nil || host == "" {
		return fmt.Errorf("%q: want host:port, such as 192.168.1.10:7801", s)
	}
	return portNumber(s, port, 1)
}

func portNumber(address, port string, lowest uint64) error {
	if n, err := strconv.ParseUint(port, 10, 16); err != nil || n < lowest {
		return fmt.Errorf("%q: want a port from %d to 65535", address, lowest)
	}
	return nil
}

func endpoint(s string) error {
	if strings.HasPrefix(s, "http://") {
		return fmt.Errorf("%q: distorch connects to etcd only over TLS; use https://", s)
	}
	return dialAddress(strings.TrimPrefix(s, "https://"))
}

// nodeName accepts names that are valid in certificates, tables and --pin.
func nodeName(s string) error {
	if s == "" || regexp.MustCompile(`^[A-Za-z0-9]([A-Za-z0-9._-]{0,251}[A-Za-z0-9])?$`).MatchString(s) {
		return nil
	}
	return fmt.Errorf("%q: want 1 to 253 letters, digits, dots, dashes or underscores, beginning and ending with a letter or digit", s)
}

func (d DirectJobs) check(check func(key string, err error)) {
	switch {
	case d.ComfyUI == "" && len(d.Packs) > 0:
		check("agent.direct_jobs.packs", errors.New("they go only into distorch's own ComfyUI; also set agent.direct_jobs.comfyui"))
	case d.ComfyUI == "":
	case len(d.Command) > 0:
		check("agent.direct_jobs.comfyui", errors.New("agent.direct_jobs.command names another ComfyUI; remove one of them"))
	case recipe.CheckVersion(d.ComfyUI) != nil:
		check("agent.direct_jobs.comfyui", recipe.CheckVersion(d.ComfyUI))
	default:
		_, err := recipe.Parse(d.ComfyUI, d.Packs)
		check("agent.direct_jobs.packs", err)
	}
}
