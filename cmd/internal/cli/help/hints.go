// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package help

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/service"
)

// hints are for commands that people know from other programs. Words are separated by
// commas.
var hints = []struct{ words, text string }{
	{"stop,down,kill,shutdown,service stop", "press Ctrl-C where distorch runs, or stop its service with `" + service.Stop + "`; to unload a model, run `distorch undeploy NAME`"},
	{"restart,reload,service restart", "press Ctrl-C where distorch runs and start it again, or restart its service with `" + service.Restart + "`"},
	{"unload,free,models unload", "to unload a model, run `distorch undeploy NAME`; `distorch deployments` lists the names"},
	{"rm,remove,delete", "to unload a model, run `distorch undeploy NAME`; to remove a machine, run `distorch nodes remove NAME`"},
	{"join,connect,add,nodes add,nodes join", "to add a machine, run `distorch pair` on both; or run `distorch token create --out token.txt` on the coordinator, then `distorch agent --join-file token.txt` on the new machine"},
	{"logs,log,tail,service logs", "to see what happens in the cluster, run `distorch events --follow`; for the log of this machine's service, run `" + service.Logs + "`"},
	{"ls,list,get", "run `distorch nodes` for the machines, `distorch models` for the model files, or `distorch deployments` for the loaded models"},
	{"ps,top,info,show", "run `distorch status` for the loaded models, or `distorch nodes` for the machines"},
	{"start,serve,server,init,service start", "to start a cluster on this machine, run `distorch up`; to start it at boot, run `sudo distorch service install up`"},
	{"load,create,models load", "to load a model, run `distorch deploy NAME --model MODEL`"},
	{"generate,sample,prompt", "to generate an image, run `distorch run DEPLOYMENT --prompt TEXT`"},
	{"pull,download,models pull,models download", "put the file into a models folder of any node; to copy it to another node, run `distorch models fetch NODE MODEL`"},
	{"install", "to install the node pack, run `distorch comfy install DIR`; to start distorch at boot, run `sudo distorch service install up`"},
	{"gpus,gpu,machines,nodes list,nodes ls", "to list the machines and their GPUs, run `distorch nodes`"},
	{"models list,models ls", "to list the model files, run `distorch models`"},
}

// Hint returns advice for a command that does not exist, such as "stop" or "nodes add",
// or "" if there is none.
func Hint(command string) string {
	for _, h := range hints {
		if slices.Contains(strings.Split(h.words, ","), command) {
			return h.text
		}
	}
	return ""
}
