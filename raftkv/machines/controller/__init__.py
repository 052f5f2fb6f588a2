"""The parts of the controllers' state machine. `machines/controller/machine.py` connects them.

balance          assigns shards to groups evenly, with the fewest migrations
directory        each group's initial members and current addresses
last_leave_book  the latest attempt of the last groups to leave
restore_book     the latest restore, and the time of the last backup
losses           records of groups that were declared lost
user_changes     the commands that change users, permissions and the authentication mode
"""
