"""``gradientmail compare``: runs a training command alone and on several local nodes, and compares what they did.

Read ``comparison.py`` first. ``fleet.py`` starts and replaces the machines. Inside each,
``startup/gradientmail_observer`` logs events, which become a ``Record``. ``checks.py`` turns the records into the rows
of the table. ``protection.py`` guards the user's files, and ``room.py`` checks that the runs fit into memory and disk.
``docs/compare.md`` is the guide for users.

The runs
--------

A *machine* is one start of the command on this computer, in a copy of the project folder (its *disk*). A *training* is
one ``fit`` or ``train`` call, or one loop; a script may have several. The command is started nine times:

* The *stock* run is the command without the launcher. A ``Session`` that the script creates does nothing there, even
  if it names a mailbox or hosts. With a plugin's lines, ranks or remote checkpoints, a lone node stands for it.
* In the *shared* run, ``partner`` and ``first`` begin. After 40 % of the first training, ``first`` is killed, and
  ``late`` replaces it on the same disk. After the end, ``latecomer`` starts on an empty disk. The table lists them in
  that order. These two runs are the *moving* ones.
* The *still* runs repeat both without the optimizer's update. ``first`` begins, ``late`` joins after 30 % without a
  checkpoint, and they alternate. Six steps before the end of the last training, both are stopped, and ``last`` takes
  over on an empty disk. A training of under 18 steps may have no such machine.

If machines *take turns*, ``first`` is alone until SIGTERM stops it, so no merge is tested. Steps are slowed down,
nothing is compiled, and no node rests unless the script passes its own ``algorithm``. A stock run that would exceed
``--timeout`` is ended after a few steps. The shared run's warnings follow the table, and don't change the exit code.

Gradients
---------

The still runs record 16 random projections of each step's gradient, and its norm before clipping. This finds a step
that uses what earlier steps have left: a counter in ``compute_loss``, a memory bank, a teacher, a curriculum in the
collator, noise from one generator of the script's own, or a switch in one epoch. In both still runs:

* The global generators are seeded at the start, in each hook, and from each batch. So are those of datasets and
  samplers. That lets dropout, augmentation and unseeded scripts be judged.
* PyTorch's trained weights shrink by 3 % before the first training, so that the pull of a teacher isn't zero.
* The job's counter is the number of the step whose batches are trained, so that a loss that goes by it agrees.
* The trainers' early stopping is off, and no stream is divided, so that all steps have the stock run's batches.

Gradients may differ by 0.01 % on a CPU, and by 0.5 % on a GPU or with fp16. If they differ more, the stock run is made
once more, and three times its own difference is allowed. The figure for GPUs is an estimate: only CPUs and the
emulation of CUDA have run this check.

A step is *unproven* if its gradient is zero, if fp16 has skipped it, if the script's own early stopping comes before
it, or if it was trained under another number and got another gradient, as a machine's last step may be. Machines that
take turns also leave out every eleventh step, as if a partner had trained it. The gradients can't be judged if:

* half of the steps are unproven;
* two stock runs differ by over 3 %, as with an unseeded generator;
* the script changes trained weights outside of the optimizer;
* a sampler remembers its earlier epochs, as when it shuffles one list in place;
* the stock run resumes with other batches, as Lightning does within an epoch.

The check doesn't see state that matters only once the model has learned: a term that is zero at the initial weights,
such as one for confident samples or the KL term of a new LoRA adapter, or a teacher that is copied after the training
has begun. Nor does it see at which steps a loop validates by itself, code inside an optimizer's own ``step()``, state
in the ``map`` of a stream with shards, or a switch after 30 % of a training that isn't the script's last.

The other rows
--------------

These come from the moving runs.

* *Optimizer steps* are as many, apart from the killed node's lost ones. A step whose update was refused is trained
  again, and counts as a difference. Early stopping at another step can't be judged.
* Steps that are *skipped by fp16* in a ``GradScaler`` may be trained again, and may shift the schedule by as many.
  DeepSpeed's aren't seen, and count as a difference. A machine that skips all its steps can't be judged.
* About as many *samples* are distinct, with the job's own seeds and divided streams.
* Before the job's factor, the *learning rate* is the script's at each step, as are weight decay and momentum. Its sum
  is within a factor of 1.25, or the steps that the killed node held. The cuts of ``ReduceLROnPlateau`` are judged in
  the still runs, from when a machine has their result.
* *Evaluations* are made at the same steps. Of a hand-written loop's, only those of ``loader.evaluate`` are seen.
* An ``AveragedModel``, or Lightning's SWA, gets the *updates of the average* for the steps of all machines.
* The trainable *final weights* are equal on all machines. Such an average with ``load_best_model_at_end`` can't be
  judged.
* The *training loss* and the *last evaluation* are finite. They can't be judged with under a quarter of the stock
  run's gain, or with an evaluation's loss above the first training loss and twice the stock run's highest.
* *Printed means* appear only as a fault: a loop prints a number that is, within 1 %, one fixed multiple of its own
  summed losses, however few batches it had. An accuracy, or a number that only a tracker gets, isn't seen.
* *Best and saved weights*: the best checkpoint has the weights that got its score. A file such as ``best.pt``, or one
  from after the training, has scored or final ones, or after a loop's own validation the same on all machines. It
  can't judge a monitored metric that the evaluation doesn't return, or a loop without ``best=``, ``keep=`` and
  ``state=`` that saves or copies its model only with a better score.
* *Final files* are those from after the last batch. They have the same tensors on all machines that saved them, apart
  from optimizer states, random states and single numbers. In a loop, other tensors of a weight's shape are a
  difference. Any other unequal tensor can't be judged, as with a model that each machine prunes as it saves. Nor can
  a binary file in another format than PyTorch's or safetensors, if it could hold the model and its bytes differ.
* The *saved files* of all machines count, so they may be more. None is missing, and the replacement writes no earlier
  numbered one again. Early stopping can't be judged.
* The *start after the end* exits with 0. If it doesn't, the other rows are judged without it.
* Each surviving machine ends as many *trainings*, each *machine* trains, and their updates meet in *merges*. A
  training that ends before the late machine's first step can't be judged.

The user's files
----------------

On Linux 5.19 or later, the kernel's Landlock denies all writes outside of the copies and caches, whether they come
from Python, a native library or a shell. It needs no privileges, and programs can't gain any, so ``sudo`` fails. The
first lines of the output say whether the system has it, and a denied write is reported with a remedy.

* With Landlock, 256 MiB of files are copied from the smallest up, and 10,000 entries from the top down, also behind
  links. Other files and folders, environments and ``.git`` are links that can only be read, as ``../data`` can.
  Not protected are ``/dev/shm``, which NCCL and loader workers need, a file's mode and times, and native
  ``truncate()`` before Linux 6.2.
* Without it, all is copied, which takes no space for large files on APFS, Btrfs and XFS. ``../data`` is copied if the
  command line or the script's error names it. Writes elsewhere are denied to Python, ``torch.save`` and safetensors,
  but not to shells and other native code.
* A script can save over its earlier output, in its copy. If native code fails at a linked file, the stock run starts
  again with copies of the large files that it has used, up to a fifth of the free disk.
* The caches of Hugging Face, PyTorch, Triton, CUDA, vLLM, pip and uv stay writable, but not ``~/.cache`` or
  ``HF_HOME`` as a whole. A folder that may hold the user's own files, such as ``datasets`` with ``HF_HOME=/workspace``,
  gets an empty stand-in unless ``--cache`` names it. Such variables must be set outside of the script.
* ``uv run`` uses the project's environment as it is, so ``uv sync`` has to come first.
* The script's mailbox, the ``Trainer``'s ``output_dir``, and Lightning's ``default_root_dir`` and ``dirpath`` are
  redirected.
* Uploads to the Hub and the ``Trainer``'s ``report_to`` are off. W&B, Comet, Neptune, ClearML, SwanLab and MLflow are
  kept from their servers by variables, which a script can override. The network isn't guarded, so a vLLM server keeps
  the last weights that it got.

Memory and disk
---------------

A ``Trainer`` with 5.4 million parameters in fp32, AdamW and three checkpoints took at most 66 bytes of files for each
parameter. Each node also needs 22 bytes for merging, on the temporary disk if it has room, and otherwise in memory.
Without ``--keep``, the disks of machines that have ended are deleted before further ones start. In a script with one
training, only a ``Trainer``'s newest checkpoint keeps the contents of its ``optimizer.pt``.

The comparison ends with a message if a copy doesn't fit, if at the stock run's first step the disk or the memory is too
small to merge the model, if after the stock run one machine's checkpoints don't fit, or if at any time less than
128 MiB of the disk is left.

The nodes take turns if one needs over 40 % of a GPU or of the free memory, if the disk holds only one machine's files,
or if the script uses TRL's vLLM server. The still runs go beside the others if four nodes fit, and otherwise after
them, which doubles the time. A container's limits on memory and processors count.
"""
